"""The result of a calibration, its text report and its JSON."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from math import log
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.causes import MAX_PLAUSIBLE_RATIO, NETWORK
from rehearsal.calibration.from_training.explanations import Explanation
from rehearsal.calibration.from_training.next_run import NextRun
from rehearsal.calibration.from_training.parameter_fit import ParameterFit
from rehearsal.calibration.from_training.setting_inference import Inference
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.narrowing_advice import ONE_RANK_ADVICE
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.profiles.calibration_record import CalibratedSetting
from rehearsal.simulator.profiles.slowdowns import ParameterValues, slowdown_parameters
from rehearsal.units import Ratio, Seconds, format_quantity

JSON_VERSION = 1

_MAX_RESIDUAL_ERROR: Ratio = 0.1
_MAX_UNNOTICED_ERROR: Ratio = 0.03
_MIN_SHOWN_CHANGE: Ratio = 0.005
_MIN_SHOWN_WEIGHT = 0.02
_MIN_WIDTH_CHANGE: Ratio = 0.03
_MAX_CAUSES = 3
_COMPONENT_LABELS = {
    "gemm": "GEMM",
    "elementwise": "element-wise",
    "cpu_optimizer": "CPU optimizer",
    "host_copy": "host copies",
    "host": "waiting for the host",
    **PHASE_LABELS,
}


class ComponentTimes(NamedTuple):
    """One component's time per step: measured, and predicted before and after calibration."""

    measured_s: Seconds
    before_s: Seconds
    after_s: Seconds


class CalibratedStep(NamedTuple):
    """One measured run, with its predictions before and after calibration.

    Fields:
        causes: The most probable explanations in words, if the run is far from its prediction.
        fault: The suspected fault, if it excludes the run from the fit.
        components: The times of the components that the measurement states.
        is_rl: Whether the step is one of RL.
        is_backend: Whether the real backend ran it, so that it is certainly the plan's job.
    """

    gpus: int
    origin: str
    measured_s: Seconds
    before_s: Seconds
    after_s: Seconds
    causes: tuple[str, ...]
    fault: str
    components: Mapping[str, ComponentTimes]
    is_rl: bool = False
    is_backend: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Calibration:
    """A profile fitted to measured runs, and why they differ from their predictions.

    Fields:
        runs: each run, with likely causes if it is far from its prediction.
        explanations: each `cause` that fits the runs, with its `weight`, most probable first.
        settings: each `key` and `value` that explained a run. Plans with the same `library` take
            it from the profile, unless they set the key.
        parameters: fitted software and site parameters, by name.
        cautious_parameters: their values for other workloads, while the cause is open.
        usual: their values before calibration.
        unknown: parameters that the target job's uncertainty comes from.
        target_gpus: size of the target job.
        next_run: the small run that best tells the explanations apart, if any does.
        memory: measured and fitted peak memory, as lines of text.
        notes: caveats about the measurements.
        profile: the profile as TOML text.
    """

    runs: tuple[CalibratedStep, ...]
    explanations: tuple[Explanation, ...] = ()
    settings: tuple[CalibratedSetting, ...] = ()
    parameters: ParameterValues
    cautious_parameters: ParameterValues = field(default_factory=dict)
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

    def text(self) -> str:
        """Return the report that `simulate calibrate` prints for measured runs."""
        return join_sections(
            self._format_runs() if self.runs else (),
            self._format_components(),
            format_explanations(self.explanations) if self.explanations else (),
            map(_format_setting, self.settings),
            self._format_warnings(),
            self._format_parameters() if self.runs else (),
            (f"Peak memory, {line}" for line in self.memory),
            self._format_unknown(),
            format_next_run(self.next_run, self.target_gpus)
            if not all(step.is_rl for step in self.runs)
            else (),
            (f"Note: {note}" for note in self.notes),
        )

    def to_json(self) -> dict[str, Any]:
        """Return what `simulate calibrate --json` prints: everything but the profile."""
        runs = [
            step._asdict()
            | {
                "causes": list(step.causes),
                "components": {name: times._asdict() for name, times in step.components.items()},
            }
            for step in self.runs
        ]
        return {
            "schema_version": JSON_VERSION,
            "runs": runs,
            **diagnosis_json(self.explanations, self.next_run),
            "settings": [setting.model_dump() for setting in self.settings],
            "parameters": dict(self.parameters),
            "cautious_parameters": dict(self.cautious_parameters),
            "usual": dict(self.usual),
            "unknown": list(self.unknown),
            "target_gpus": self.target_gpus,
            "memory": list(self.memory),
            "notes": list(self.notes),
        }

    @notebook_html
    def _repr_html_(self) -> str:
        return f"<pre>{escape(self.text())}</pre>"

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

    def _format_warnings(self) -> Iterator[str]:
        remedy = "Add a second run" if len(self.runs) == 1 else "Repeat that run"
        for run_number, step in enumerate(self.runs, start=1):
            ratio = step.measured_s / step.before_s
            error = step.after_s / step.measured_s - 1
            is_unexplained = abs(error) > _MAX_RESIDUAL_ERROR
            opening = f"Warning: run {run_number} takes {ratio:.2g} times its predicted time."
            # A trace has its own notes on the profiler and on waits.
            has_note = bool(step.components) and step.fault != NETWORK
            if step.fault and not has_note and abs(error) > _MAX_UNNOTICED_ERROR:
                yield (
                    f"{opening} It probably had a fault, so the profile predicts"
                    f" {format_quantity(step.after_s, 's')} for it. {remedy}, or rule faults out"
                    " with --trust-runs."
                )
            elif step.causes and not (step.fault or self.settings):
                extent = "only in part" if is_unexplained else "as it is"
                advice = "" if step.is_backend else "; check that it is the plan's job"
                yield f"{opening} The profile follows it {extent}{advice}."
            elif is_unexplained and not step.fault:
                effect = "" if step.is_rl else ", so intervals are wider"
                yield (
                    f"Warning: the parameters cannot explain run {run_number} ({error:+.0%}"
                    f" after calibration){effect}."
                )

    def _format_parameters(self) -> list[str]:
        columns = [self.usual, self.parameters]
        heading: tuple[str, ...] = ("parameter", "before", "after")
        has_cautious_values = (
            self.cautious_parameters and self.cautious_parameters != self.parameters
        )
        if has_cautious_values:
            columns.append(self.cautious_parameters)
            heading += ("other workloads",)
        rows = [
            (
                name,
                *(
                    format_quantity(values[name], slowdown_parameters()[name].unit)
                    for values in columns
                ),
            )
            for name, usual in self.usual.items()
            if any(abs(values[name] - usual) > _MIN_SHOWN_CHANGE * usual for values in columns)
        ]
        if not rows:
            return ["No parameter changes."]
        lines = align_columns([heading, *rows], num_left=1)
        if has_cautious_values:
            lines.append(
                "Other models and settings do not get what may be due to these jobs or kernels."
            )
        return lines

    def _format_unknown(self) -> Iterator[str]:
        if self.unknown:
            yield f"Still unknown for the job on {_format_gpus(self.target_gpus)}:"
        for name in self.unknown:
            reason = "" if name in self.parameters else "; no measured run shows it"
            yield f"  - {name} ({slowdown_parameters()[name].meaning}){reason}"


def describe_steps(inference: Inference, fit: ParameterFit) -> tuple[CalibratedStep, ...]:
    """Return each run's measured, predicted and fitted times."""
    steps = []
    responses = inference.posterior.responses
    for given, response, after, fault in zip(
        inference.given.responses, responses, fit.times, fit.faults, strict=True
    ):
        measurement = response.measurement
        assert measurement is not None
        # Responses pad their times with offsets, which the report must not show.
        measured = (response.measured - response.offsets).tolist()
        predicted = dict(zip(given.quantities, (given.times - given.offsets).tolist(), strict=True))
        before = [predicted.get(name, 0.0) for name in response.quantities]
        # The first quantity is the whole step, and the others are its components.
        rows = zip(response.quantities, measured, before, after, strict=True)
        components = {name: ComponentTimes(*times) for name, *times in list(rows)[1:]}
        is_implausible = abs(log(measurement.step_time_s / before[0])) > log(MAX_PLAUSIBLE_RATIO)
        causes = inference.explanations[:_MAX_CAUSES] if is_implausible or fault else ()
        steps.append(
            CalibratedStep(
                gpus=1 if measurement.is_one_rank else response.plan.world_size,
                origin=measurement.origin,
                measured_s=measurement.step_time_s,
                before_s=before[0],
                after_s=after[0],
                causes=tuple(explanation.description for explanation in causes),
                fault=fault,
                components=components,
                is_backend=measurement.is_backend,
            )
        )
    return tuple(steps)


def format_explanations(explanations: Sequence[Explanation]) -> Iterator[str]:
    """Yield the lines that list explanations with their weights and plan keys."""
    yield "Explanations that fit:"
    for explanation in explanations:
        if explanation.weight >= _MIN_SHOWN_WEIGHT:
            yield f"  {explanation.weight:4.0%}  {explanation.description}"
            if explanation.plan_changes:
                yield f"        as a plan: {format_set_options(explanation.plan_changes)}"


def format_next_run(next_run: NextRun | None, target_gpus: int) -> Iterator[str]:
    """Yield the lines that suggest a run, with the times that the main explanations expect."""
    if next_run is None:
        yield "No small run would tell more. Name another job with --target."
        return
    if next_run.one_rank_first:
        yield f"To pin down compute, host and memory, {ONE_RANK_ADVICE}"
    yield f"Most useful next run ({next_run.purpose}):"
    yield f"  {next_run.base} with {format_set_options(next_run.changes)}"
    expected = [
        f"{format_quantity(time, 's')} ({_label_cause(cause)})"
        for cause, time in next_run.expected_s.items()
    ]
    if len(expected) > 1:
        yield f"  Its step time will tell the cause: {', '.join(expected)}."
    if next_run.width < 1 - _MIN_WIDTH_CHANGE:
        gpus = _format_gpus(target_gpus)
        yield f"  It narrows the interval on {gpus} by {1 - next_run.width:.0%}."


def _label_cause(cause: str) -> str:
    """Name a cause. The time that is expected of the next run leaves out a slow node."""
    if cause == "slow_node":
        return "a slow node, if this run avoids it"
    return cause.replace("_", " ")


def diagnosis_json(explanations: Sequence[Explanation], next_run: NextRun | None) -> dict[str, Any]:
    """Return the JSON entries `explanations` and `next_run`."""
    return {
        "explanations": [
            explanation._asdict() | {"runs": list(explanation.runs)} for explanation in explanations
        ],
        "next_run": next_run and {k: v for k, v in next_run._asdict().items() if k != "plan"},
    }


def join_sections(*sections: Iterator[str] | Sequence[str]) -> str:
    """Join groups of lines, with an empty line between those that have any."""
    return "\n\n".join(text for section in sections if (text := "\n".join(section)))


def _format_setting(setting: CalibratedSetting) -> str:
    scope = f'with library = "{setting.library}"' if setting.library else "without a library"
    return (
        f"The profile stores {format_settings({setting.key: setting.value})}. It carries over to"
        f" your other jobs {scope}, unless they set that key."
    )


def _format_times(*times: Seconds) -> Iterator[str]:
    return (format_quantity(max(time, 0.0), "s") for time in times)


def _format_gpus(count: int) -> str:
    noun = "GPUs" if count > 1 else "GPU"
    return f"{count:,} {noun}"
