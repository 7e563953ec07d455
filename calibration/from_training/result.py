"""The result of a calibration, its text report and its JSON."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from html import escape
from math import log
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.causes import MAX_PLAUSIBLE_RATIO, describe_factor
from rehearsal.calibration.from_training.diagnosis import Diagnosis, join_sections
from rehearsal.calibration.from_training.explanations import Explanation, is_far_off
from rehearsal.calibration.from_training.next_run import NextRun
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.output.reporting.text_layout import format_labelled_rows, wrap_line
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.profiles.calibration_record import CalibratedSetting
from rehearsal.simulator.profiles.slowdowns import ParameterValues, slowdown_parameters
from rehearsal.units import Ratio, Seconds, format_quantity

JSON_VERSION = 2

_MIN_LISTED_CHANGE: Ratio = 0.005
_MIN_SHOWN_CHANGE: Ratio = 0.02
_EXPLAIN_HINT = "--explain adds the components, the parameters and how to check each cause"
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
        factor: What the parameters leave of the run. Only this job's step time gets it.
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
        runs: each run, with its predictions and the `factor` that only its job gets.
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
        notes: caveats about the measurements.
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
    notes: tuple[str, ...]
    profile: str
    _inputs: tuple[Path, ...] = field(default=(), compare=False, repr=False)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the profile. Set `cluster.profile` to the file to use it."""
        check_output_paths(self._inputs, path)
        write_text(Path(path), self.profile)

    def text(self, *, explain: bool = False) -> str:
        """Return the report that `simulate calibrate` prints for measured runs.

        `explain` adds the components of the runs, the parameters, and the causes of small misses.
        """
        diagnosis = self._diagnosis
        shows_causes = explain or self._is_far_off
        return join_sections(
            self._format_runs() if self.runs else (),
            self._format_components() if explain else (),
            [format_labelled_rows(self._iter_changes())],
            self._format_parameters() if explain else (),
            self._format_unknown() if explain else (),
            [*diagnosis.format_causes(explain=explain), *self._format_doubt()]
            if shows_causes
            else (),
            diagnosis.format_next_run(),
            [wrap_line(note, "Note: ") for note in self.notes],
            () if explain or not self.runs else [_EXPLAIN_HINT],
        )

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
        }

    @notebook_html
    def _repr_html_(self) -> str:
        details = f"<summary>Details</summary><pre>{escape(self.text(explain=True))}</pre>"
        screen = self.text().removesuffix(_EXPLAIN_HINT).rstrip()
        return f"<pre>{escape(screen)}</pre><details>{details}</details>"

    @property
    def _diagnosis(self) -> Diagnosis:
        return Diagnosis(self.explanations, self.next_run)

    @property
    def _is_far_off(self) -> bool:
        is_observed = any(each.is_observed for each in self.explanations)
        return is_observed or any(is_far_off(step.measured_s, step.before_s) for step in self.runs)

    def _format_runs(self) -> list[str]:
        table_rows: list[tuple[str, ...]] = [("run", "GPUs", "measured", "predicted", "calibrated")]
        for run_number, step in enumerate(self.runs, start=1):
            times = _format_times(step.measured_s, step.before_s, step.after_s)
            table_rows.append((str(run_number), str(step.gpus), *times))
        origins = ("source", *(step.origin for step in self.runs))
        lines = zip(align_columns(table_rows, num_left=1), origins, strict=True)
        return [f"{line}  {origin}" for line, origin in lines]

    def _format_components(self) -> list[str]:
        table_rows = [
            (str(run_number), _COMPONENT_LABELS.get(name, name), *_format_times(*times))
            for run_number, step in enumerate(self.runs, start=1)
            for name, times in step.components.items()
        ]
        heading = ("run", "component", "measured", "predicted", "calibrated")
        return align_columns([heading, *table_rows], num_left=2) if table_rows else []

    def _iter_changes(self) -> Iterator[tuple[str, str]]:
        """Yield what the profile changes, by the jobs that get it."""
        if self.runs:
            yield "every job", self._describe_parameters()
        for setting in self.settings:
            yield "setting", _describe_setting(setting)
        factors = [
            f"run {number} {describe_factor(step.factor)}"
            for number, step in enumerate(self.runs, start=1)
            if abs(log(step.factor)) >= _MIN_SHOWN_CHANGE
        ]
        if factors and len(self.runs) == 1:
            text = f"{describe_factor(self.runs[0].factor)}, at every size"
            yield "this job", text
        elif factors:
            yield "its own job", ", ".join(factors)
        for line in self.memory:
            yield "peak memory", line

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

    def _format_doubt(self) -> Iterator[str]:
        """Yield the one cause that has no size, unless a trace or a second run confirms another."""
        if any(each.is_observed or (each.fits and self.runs[1:]) for each in self.explanations):
            return
        errors = [
            abs(log(run.measured_s / run.before_s)) for run in self.runs if not run.is_backend
        ]
        if max(errors, default=0.0) > log(MAX_PLAUSIBLE_RATIO):
            yield "Also check that the plan describes the job that ran."

    def _format_parameters(self) -> list[str]:
        rows = []
        for name, usual in self.usual.items():
            value = self.parameters.get(name, usual)
            if abs(value - usual) > _MIN_LISTED_CHANGE * usual:
                unit = slowdown_parameters()[name].unit
                rows.append((name, format_quantity(usual, unit), format_quantity(value, unit)))
        return align_columns([("parameter", "before", "after"), *rows], num_left=1) if rows else []

    def _format_unknown(self) -> Iterator[str]:
        if self.unknown:
            yield "Still unknown:"
        for name in self.unknown:
            yield wrap_line(f"{name} ({slowdown_parameters()[name].meaning})", "  - ")


def _describe_setting(setting: CalibratedSetting) -> str:
    scope = f'with library = "{setting.library}"' if setting.library else "without a library"
    stored = format_settings({setting.key: setting.value})
    return f"{stored}, also for other jobs {scope} that do not set it"


def _format_times(*times: Seconds) -> Iterator[str]:
    return (format_quantity(max(time, 0.0), "s") for time in times)
