"""The result of a calibration, its text report and its JSON."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from math import log
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.causes import MAX_PLAUSIBLE_RATIO, describe_factor
from rehearsal.calibration.from_training.diagnosis import Diagnosis
from rehearsal.calibration.from_training.explanations import Explanation, is_far_off
from rehearsal.calibration.from_training.next_run import NextRun
from rehearsal.calibration.profile_destination import ProfileDestination
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.table import Column, Table
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.profiles.calibration_record import CalibratedSetting
from rehearsal.simulator.profiles.slowdowns import ParameterValues, slowdown_parameters
from rehearsal.units import Ratio, Seconds, format_quantity

JSON_VERSION = 2

_MIN_LISTED_CHANGE: Ratio = 0.005
_MIN_SHOWN_CHANGE: Ratio = 0.02
_TIME_HEADINGS = ("measured", "predicted", "calibrated")
_TEXT_HEADINGS = frozenset({"run", "source", "component", "parameter"})
_COMPONENT_LABELS = {
    "gemm": "GEMM",
    "elementwise": "element-wise",
    "cpu_optimizer": "CPU optimizer",
    "host_copy": "host copies",
    "host": "waiting for the host",
    **PHASE_LABELS,
}
# A phase of RL has several parameters, which move together. Its first stands for all.
_PARAMETER_LABELS = {
    "site.compute": "all kernels",
    "site.clock": "power-limited kernels",
    "site.gemm": "GEMMs",
    "site.attention": "attention",
    "site.convolution": "convolutions",
    "site.elementwise": "element-wise ops",
    "site.optimizer": "optimizer",
    "site.host": "kernel launches",
    "site.cpu_optimizer": "CPU optimizer",
    "site.host_copy": "host copies",
    "site.nvlink": "NVLink",
    "site.fabric": "links within a node",
    "site.network": "network",
    "site.tcp": "TCP network",
    "site.wan": "link between sites",
    "site.wan_latency": "round trips between sites",
    "software.rl_generation": "generation",
    "software.rl_scoring": "log-probabilities",
    "software.rl_update": "updates",
    "software.rl_weight_sync": "weight sync",
}


class ComponentTimes(NamedTuple):
    """One component's time per step: measured, and predicted before and after calibration."""

    measured_s: Seconds
    before_s: Seconds
    after_s: Seconds


class CalibratedStep(NamedTuple):
    """One measured run, with its predictions before and after calibration.

    Fields:
        factor: What the parameters leave of the run. Similar jobs get it too.
        components: The times of the components that the measurement states.
        is_rl: Whether the step is one of RL.
        is_backend: Whether the real backend ran it, so that it is certainly the plan's job.
    """

    gpus: int
    origin: str
    measured_s: Seconds
    before_s: Seconds
    after_s: Seconds
    factor: Ratio
    components: Mapping[str, ComponentTimes]
    is_rl: bool = False
    is_backend: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Calibration:
    """A profile fitted to measured runs, and why they differ from their predictions.

    Fields:
        runs: each run, with its predictions and the `factor` that it and similar jobs get.
        explanations: each `cause` that could give all measured times, with its `plan_changes`, the
            best fit first. Empty if the runs are as predicted.
        settings: each `key` and `value` that explained a run. Plans with the same `library` take
            it from the profile, unless they set the key.
        parameters: fitted software and site parameters, by name.
        usual: their values before calibration.
        unknown: parameters that the runs leave uncertain.
        target_gpus: size of the target job.
        next_run: the small run that best tells the explanations apart, with its `changes` and its
            `expected_s` by cause, or that measures what is still open. None if no run would.
        memory: measured and fitted peak memory, as lines of text.
        profile: the profile as TOML text.
    """

    runs: tuple[CalibratedStep, ...]
    explanations: tuple[Explanation, ...] = ()
    settings: tuple[CalibratedSetting, ...] = ()
    parameters: ParameterValues
    usual: ParameterValues
    unknown: tuple[str, ...]
    target_gpus: int
    next_run: NextRun | None
    memory: tuple[str, ...]
    profile: str
    _caveats: tuple[Finding, ...] = field(default=(), repr=False)
    _plans: tuple[Plan, ...] = field(default=(), compare=False, repr=False)
    _inputs: tuple[Path, ...] = field(default=(), compare=False, repr=False)
    _destination: ProfileDestination = field(
        default_factory=ProfileDestination, compare=False, repr=False
    )

    def save(self, path: str | os.PathLike[str] | None = None) -> Path:
        """Write the profile, and return its path. Set `cluster.profile` to the file to use it.

        Args:
            path: a file of that name is backed up first. Default: the profile that the plans name,
                or else `site.toml`, or a new name if that exists.

        Raises:
            PlanError: the file is an input, or is the plans' profile and has changed since the fit.
        """
        check_output_paths(self._inputs, path)
        return self._destination.save(self.profile, None if path is None else Path(path))

    @property
    def findings(self) -> Findings:
        """The verdict, what the profile changes, the causes, the caveats and the next run.

        Their `rows` are indices of `runs`.
        """
        return self._build_answer(explain=False).findings

    @property
    def notes(self) -> tuple[str, ...]:
        """Caveats about the measurements, in words."""
        return tuple(map(describe_finding, merge_findings(self._caveats, name_runs)))

    def text(self, *, explain: bool = False) -> str:
        """Return the report that `simulate calibrate` prints for measured runs.

        `explain` adds the components of the runs, the parameters, and the causes of small misses.
        """
        return self._build_answer(explain=explain).text(explain=explain)

    def to_json(self) -> dict[str, Any]:
        """Return what `simulate calibrate --json` prints: everything but the profile."""
        runs = [
            step._asdict()
            | {"components": {name: times._asdict() for name, times in step.components.items()}}
            for step in self.runs
        ]
        return {
            "schema_version": JSON_VERSION,
            "runs": runs,
            **self._diagnosis.to_json(),
            "settings": [setting.model_dump() for setting in self.settings],
            "parameters": dict(self.parameters),
            "usual": dict(self.usual),
            "unknown": list(self.unknown),
            "target_gpus": self.target_gpus,
            "memory": list(self.memory),
            "notes": list(self.notes),
            "findings": self.findings.to_json(),
        }

    @notebook_html
    def _repr_html_(self) -> str:
        details = f"<summary>Details</summary><pre>{escape(self.text(explain=True))}</pre>"
        return f"{self._build_answer(explain=False).to_html()}<details>{details}</details>"

    def _build_answer(self, *, explain: bool) -> Answer:
        diagnosis = self._diagnosis
        profile = str(self._destination.path)
        use_profile = f"simulate PLAN {format_set_options({'cluster.profile': profile})}"
        tables = [self._build_run_table()]
        if explain:
            tables += [self._build_component_table(), self._build_parameter_table()]
        if explain or self._is_far_off:
            tables.append(diagnosis.build_table())
        findings = [
            *self._list_verdicts(),
            *self._iter_changes(),
            *diagnosis.list_findings(shows_causes=self._is_far_off, profile=profile),
            *self._list_doubts(),
            *self._caveats,
            *map(_build_unknown_finding, self.unknown),
            Finding("next step", "predict with the profile", command=use_profile),
        ]
        title = f"Calibration on {pluralize(len(self.runs), 'run')}" if self.runs else "Calibration"
        return Answer(title, tables, findings, name_runs)

    @property
    def _diagnosis(self) -> Diagnosis:
        return Diagnosis(self.explanations, self.next_run, self._plans)

    @property
    def _is_far_off(self) -> bool:
        is_observed = any(each.is_observed for each in self.explanations)
        return is_observed or any(is_far_off(step.measured_s, step.before_s) for step in self.runs)

    def _list_verdicts(self) -> list[Finding]:
        """Return how far the run that missed most was from its prediction."""
        if not self.runs:
            return []
        ratios = [step.measured_s / step.before_s for step in self.runs]
        row = max(range(len(ratios)), key=lambda index: abs(log(ratios[index])))
        subject = f"run {row + 1}, the furthest off," if self.runs[1:] else "the run"
        text = f"{subject} took {ratios[row]:.3g} times its predicted time"
        return [Finding("verdict", text, rows=(row,), figures={"ratio": ratios[row]})]

    def _build_run_table(self) -> Table:
        rows = [
            (
                number,
                step.gpus,
                *_format_times(step.measured_s, step.before_s, step.after_s),
                step.origin,
            )
            for number, step in enumerate(self.runs, start=1)
        ]
        return _build_table(("run", "GPUs", *_TIME_HEADINGS, "source"), rows)

    def _build_component_table(self) -> Table:
        rows = [
            (number, _COMPONENT_LABELS.get(name, name), *_format_times(*times))
            for number, step in enumerate(self.runs, start=1)
            for name, times in step.components.items()
        ]
        return _build_table(("run", "component", *_TIME_HEADINGS), rows)

    def _iter_changes(self) -> Iterator[Finding]:
        """Yield what the profile changes, by the jobs that get it."""
        if self.runs:
            yield Finding("profile", f"for every job: {self._describe_parameters()}")
        for setting in self.settings:
            yield Finding("profile", _describe_setting(setting), key=setting.key)
        for row, step in enumerate(self.runs):
            if abs(log(step.factor)) < _MIN_SHOWN_CHANGE:
                continue
            job = f"jobs like run {row + 1}" if self.runs[1:] else "jobs like this one"
            text = f"for {job}: {describe_factor(step.factor)}"
            yield Finding("profile", text, rows=(row,), figures={"factor": step.factor})
        for line in self.memory:
            yield Finding("profile", f"peak memory: {line}")

    def _describe_parameters(self) -> str:
        factors = {
            label: self.parameters[name] / self.usual[name]
            for name, label in _PARAMETER_LABELS.items()
            if name in self.parameters and self.usual.get(name)
        }
        changes = [
            f"{label} {describe_factor(factors[label])}"
            for label in sorted(factors, key=lambda label: -abs(log(factors[label])))
            if abs(log(factors[label])) >= _MIN_SHOWN_CHANGE
        ]
        return ", ".join(changes) or "no change"

    def _list_doubts(self) -> list[Finding]:
        """Return the one cause without a size, unless a trace or a second run confirms another."""
        if any(each.is_observed or (each.fits and self.runs[1:]) for each in self.explanations):
            return []
        errors = [
            abs(log(run.measured_s / run.before_s)) for run in self.runs if not run.is_backend
        ]
        if max(errors, default=0.0) <= log(MAX_PLAUSIBLE_RATIO):
            return []
        return [Finding("warning", "also check that the plan describes the job that ran")]

    def _build_parameter_table(self) -> Table:
        rows = []
        for name, usual in self.usual.items():
            value = self.parameters.get(name, usual)
            if abs(value - usual) > _MIN_LISTED_CHANGE * usual:
                unit = slowdown_parameters()[name].unit
                rows.append((name, format_quantity(usual, unit), format_quantity(value, unit)))
        return _build_table(("parameter", "before", "after"), rows)


def name_runs(rows: Sequence[int]) -> str:
    """Name some runs by their indices, such as `runs 1, 3`."""
    numbers = ", ".join(str(row + 1) for row in rows)
    return f"{'runs' if rows[1:] else 'run'} {numbers}"


def _build_table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> Table:
    columns: list[Column[Sequence[object]]] = [
        Column(None, heading, itemgetter(index), is_text=heading in _TEXT_HEADINGS)
        for index, heading in enumerate(headings)
    ]
    return Table.build(columns, rows)


def _build_unknown_finding(name: str) -> Finding:
    text = f"still unknown: {name} ({slowdown_parameters()[name].meaning})"
    return Finding("note", text, is_relevant=False)


def _describe_setting(setting: CalibratedSetting) -> str:
    scope = f'with library = "{setting.library}"' if setting.library else "without a library"
    stored = format_settings({setting.key: setting.value})
    return f"{stored}, also for other jobs {scope} that do not set it"


def _format_times(*times: Seconds) -> Iterator[str]:
    return (format_quantity(max(time, 0.0), "s") for time in times)
