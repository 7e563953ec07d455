"""Explain why measured runs differ from their predictions, and suggest the run to make next."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from textwrap import fill
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.causes import SLOW_NODE
from rehearsal.calibration.from_training.explanations import Explanation, explain_runs
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.next_run import NextRun, suggest_next_run
from rehearsal.calibration.profile_destination import shorten_path
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.table import Column, Table
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.intervals.table import get_command
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.units import Seconds

_MAX_CAUSE_WIDTH = 28  # columns; a longer description is wrapped
_MAX_CHECKED_CAUSES = 2  # from so few, the screen says how to confirm each


class Diagnosis(NamedTuple):
    """The explanations of some runs, and the run that tells them apart, as in `Calibration`.

    Fields:
        plans: The plan of each run, to which the `plan_changes` of an explanation apply.
    """

    explanations: tuple[Explanation, ...]
    next_run: NextRun | None
    plans: tuple[Plan, ...]

    def to_json(self) -> dict[str, Any]:
        """Return the entries that `simulate compare --json` shares with `calibrate --json`."""
        explanations = [
            each._asdict() | {"runs": list(each.runs), "step_times_s": list(each.step_times_s)}
            for each in self.explanations
        ]
        next_run = None
        if self.next_run:
            next_run = self.next_run._asdict()
            next_run["leading_causes"] = list(self.next_run.leading_causes)
            del next_run["plan"]
        return {"explanations": explanations, "next_run": next_run}

    def list_findings(self, *, shows_causes: bool = True, profile: str = "") -> list[Finding]:
        """Return the likeliest reason, each cause with how to check it, and the run to make next.

        Args:
            shows_causes: Whether the runs are so far off that their causes belong on the screen.
            profile: The file to which the next run is added. Default: the plan's own, if any.
        """
        findings = []
        if self.explanations:
            findings += [self._build_reason(), *self._list_legends(), *self._list_causes()]
        if not shows_causes:
            findings = [replace(finding, is_relevant=False) for finding in findings]
        return [*findings, *self._list_next_runs(profile)]

    def build_table(self) -> Table:
        """Return a row per cause, with its times and the plan keys that express it."""
        columns: list[Column[Explanation]] = [
            Column(None, "cause", _label_cause, role="label", is_text=True),
            *self._list_time_columns(),
            Column(None, "as a plan", _format_changes, is_text=True),
        ]
        return Table.build(columns, self.explanations)

    @property
    def _solved(self) -> list[Explanation]:
        """The causes that were sized to the measured times, and not seen in a trace."""
        return [each for each in self.explanations if not each.is_observed]

    @property
    def _expected_times(self) -> Mapping[str, Seconds]:
        """The time of the next run under each cause, if that tells several causes apart."""
        if not (self.next_run and self._solved[1:] and self._solved[0].fits):
            return {}
        return self.next_run.expected_s

    def _list_time_columns(self) -> list[Column[Explanation]]:
        if self._solved and not self._solved[0].fits:
            indices = range(len(self._solved[0].step_times_s))
            return [
                Column(None, f"run {index + 1}", partial(_get_run_time, index), format_seconds)
                for index in indices
            ]
        if not self._expected_times:
            return []
        return [Column(None, "next run", self._get_next_time, format_seconds)]

    def _get_next_time(self, cause: Explanation) -> Seconds | None:
        assert self.next_run
        if cause.is_observed:
            return None
        return self._expected_times.get(cause.cause, self.next_run.predicted_s)

    def _build_reason(self) -> Finding:
        observed = [each.description for each in self.explanations if each.is_observed]
        lines = [f"the trace shows: {description}" for description in observed]
        if self._solved:
            lines.append(self._describe_solved("the rest" if observed else "the measured times"))
        return Finding("reason", lines[0], details=tuple(lines[1:]))

    def _describe_solved(self, subject: str) -> str:
        first, *others = self._solved
        if not first.fits:
            return f"no single cause gives all measured times; the nearest: {first.description}"
        if first.beside:
            subject += f", with {first.beside} too"
        if not others:
            return f"one cause would give {subject}: {first.description}"
        count = len(self._solved)
        return f"each of {count} causes would give {subject}, such as: {first.description}"

    def _list_legends(self) -> list[Finding]:
        if not (self.next_run and self._expected_times):
            return []
        findings = [Finding("legend", "`next run` is the time of the run below under each cause")]
        if SLOW_NODE in self._expected_times:
            time = self.next_run.predicted_s
            text = f"if the next run avoids a slow node, it takes {format_seconds(time)}"
            findings.append(Finding("legend", text, figures={"step_time_s": time}))
        return findings

    def _list_causes(self) -> list[Finding]:
        """Return each cause as a change of the first run that it affects, and how to check it."""
        findings = []
        is_few = len(self.explanations) <= _MAX_CHECKED_CAUSES
        for each in self.explanations:
            rows = tuple(number - 1 for number in each.runs)
            plan = self.plans[rows[0] if rows else 0]
            # The table has it on the screen.
            findings.append(
                Finding(
                    "cause",
                    each.description,
                    rows=rows,
                    overrides=each.plan_changes,
                    is_relevant=False,
                    plan=plan,
                )
            )
            if each.check:
                text = f"check for {each.description}: {each.check}"
                findings.append(Finding("next step", text, is_relevant=is_few and each.fits))
        return findings

    def _list_next_runs(self, profile: str) -> list[Finding]:
        next_run = self.next_run
        if next_run is None:
            return []
        if next_run.is_one_rank:
            text = f"to {next_run.purpose}, run one rank of the target on one GPU"
            return [Finding("next step", text, command=get_command("one-rank"))]
        text = f"to {next_run.purpose}, time this variant of {next_run.base}, and add it"
        changes = dict(next_run.changes)
        if name := profile or next_run.plan.cluster.profile:
            changes["cluster.profile"] = str(shorten_path(Path(name)))
        command = f"{get_command('run')} {format_set_options(changes)}"
        # The plan already has the changes, so applying them again leaves it as it is.
        return [
            Finding(
                "next step", text, overrides=next_run.changes, command=command, plan=next_run.plan
            )
        ]


def diagnose_runs(
    runs: Sequence[MeasuredTimes], target: ResolvedPlan | None, networks: Sequence[MeasuredNetwork]
) -> Diagnosis:
    """Return the causes that could give all measured times, and the run to make next.

    Args:
        runs: Their plans have the profile to which the causes are relative.
        target: The job that the user wants to predict, if they named one.
        networks: Those of the runs between nodes, as they were fitted.
    """
    explanations, solutions = explain_runs(runs)
    next_run = suggest_next_run(runs, solutions, target, networks)
    return Diagnosis(tuple(explanations), next_run, tuple(run.plan.source for run in runs))


def diagnose(plan: ResolvedPlan, measurement: TrainingMeasurement) -> Diagnosis:
    """Return what explains one measurement, relative to the plan's own profile."""
    check_simulation_cost(plan.source)
    measured = make_measured_plan(plan, measurement)
    networks = [measured.record.network] if measured.record.network else []
    return diagnose_runs([MeasuredTimes(measured)], None, networks)


def _label_cause(cause: Explanation) -> str:
    return fill(cause.description, _MAX_CAUSE_WIDTH, subsequent_indent="  ")


def _get_run_time(index: int, cause: Explanation) -> Seconds | None:
    return None if cause.is_observed else cause.step_times_s[index]


def _format_changes(cause: Explanation) -> str:
    return "\n".join(format_set_options({key: value}) for key, value in cause.plan_changes.items())
