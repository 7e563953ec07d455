"""Explain why measured runs differ from their predictions, and suggest the run to make next."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.causes import SLOW_NODE
from rehearsal.calibration.from_training.explanations import Explanation, explain_runs
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.next_run import NextRun, suggest_next_run
from rehearsal.simulator.output.reporting.table_formatting import align_columns, format_seconds
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH, wrap_line
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.intervals.table import COMMANDS
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork

_MAX_CAUSE_WIDTH = 28  # columns; a longer description gets its own line
_MAX_CHECKED_CAUSES = 2  # from so few, the screen says how to confirm each


class Diagnosis(NamedTuple):
    """The explanations of some runs, and the run that tells them apart, as in `Calibration`."""

    explanations: tuple[Explanation, ...]
    next_run: NextRun | None

    def text(self) -> str:
        """Return the part of the report of `simulate compare --explain` that names causes."""
        return join_sections(self.format_causes(explain=True), self.format_next_run())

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

    def summarize(self) -> str:
        """Return one sentence on the first explanation. There must be one."""
        first, *others = self.explanations
        if first.is_observed:
            return f"The trace shows a cause: {first.description}."
        if not first.fits:
            return f"No single cause gives that. The nearest: {first.description}."
        if not others:
            return f"One cause gives that: {first.description}."
        return f"{len(self.explanations)} causes could give that, such as: {first.description}."

    def format_causes(self, *, explain: bool) -> Iterator[str]:
        """Yield the table of the causes, with their plan keys and their times in the next run."""
        observed = [each for each in self.explanations if each.is_observed]
        solved = [each for each in self.explanations if not each.is_observed]
        has_checks = explain or len(self.explanations) <= _MAX_CHECKED_CAUSES
        if observed:
            yield "The trace shows:"
            yield from _format_table(observed, {}, has_checks=has_checks)
        if not solved:
            return
        if not solved[0].fits:
            yield "No single cause gives all measured times. The nearest are:"
            columns = {
                f"run {index + 1}": [each.step_times_s[index] for each in solved]
                for index in range(len(solved[0].step_times_s))
            }
            yield from _format_table(solved, columns, has_checks=explain)
            return
        what = "the rest" if observed else "the measured times"
        if solved[0].beside:
            what += f", with {solved[0].beside} too"
        yield f"{'Each of these causes' if solved[1:] else 'One cause'} would give {what}:"
        if not (self.next_run and self.next_run.expected_s and solved[1:]):
            yield from _format_table(solved, {}, has_checks=has_checks)
            return
        expected = self.next_run.expected_s
        usual = self.next_run.predicted_s
        times = [expected.get(each.cause, usual) for each in solved]
        yield from _format_table(solved, {"next run": times}, has_checks=has_checks)
        if SLOW_NODE in expected:
            yield f"If the next run avoids a slow node, it takes {format_seconds(usual)}."

    def format_next_run(self) -> Iterator[str]:
        """Yield the lines that suggest a run."""
        next_run = self.next_run
        if next_run is None:
            return
        if next_run.is_one_rank:
            yield f"Next, to {next_run.purpose}: one rank of the target on one GPU"
            yield f"  {COMMANDS['one-rank']}"
            return
        yield f"Next, to {next_run.purpose}: {next_run.base} with"
        yield from _wrap_options(next_run.changes)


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
    return Diagnosis(tuple(explanations), suggest_next_run(runs, solutions, target, networks))


def diagnose(plan: ResolvedPlan, measurement: TrainingMeasurement) -> Diagnosis:
    """Return what explains one measurement, relative to the plan's own profile."""
    check_simulation_cost(plan.source)
    measured = make_measured_plan(plan, measurement)
    networks = [measured.record.network] if measured.record.network else []
    return diagnose_runs([MeasuredTimes(measured)], None, networks)


def join_sections(*sections: Iterator[str] | Sequence[str]) -> str:
    """Join groups of lines, with an empty line between those that have any."""
    return "\n\n".join(text for section in sections if (text := "\n".join(section)))


def _format_table(
    explanations: Sequence[Explanation], times: dict[str, list[float]], *, has_checks: bool
) -> Iterator[str]:
    """Yield one row per cause, with a column for each entry of `times`."""
    labels = [
        each.description if len(each.description) <= _MAX_CAUSE_WIDTH else ""
        for each in explanations
    ]
    columns = [[*map(format_seconds, column)] for column in times.values()]
    rows = [("cause", *times), *zip(labels, *columns, strict=True)]
    heading, *lines = align_columns(rows, num_left=1)
    width = max(map(len, [heading, *lines]))
    yield f"{heading:{width}}  as a plan"
    for each, label, line in zip(explanations, labels, lines, strict=True):
        if not label:
            yield wrap_line(f"{each.description}:")
        yield from _wrap_options(each.plan_changes, f"{line:{width}} ")
        if has_checks and each.check:
            yield f"  ({each.check})"


def _wrap_options(changes: Mapping[str, Any], prefix: str = " ") -> Iterator[str]:
    """Yield `--set` options after a prefix, as the continued lines of a shell command."""
    line = prefix
    for key, value in changes.items():
        option = format_set_options({key: value})
        if len(line) > len(prefix) and len(f"{line} {option} \\") > REPORT_WIDTH:
            yield f"{line} \\"
            line = " " * len(prefix)
        line += f" {option}"
    yield line.rstrip()
