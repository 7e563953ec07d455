"""`run` and `validate`: execute plans on torch.distributed processes."""

# ruff: noqa: PLC0415 - each mode needs only its own modules

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from typing_extensions import override

from rehearsal.calibration.backend import runner
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.execution_options import (
    ComputeMode,
    ExecutionOptions,
    NetworkMode,
)
from rehearsal.calibration.backend.measuring.measurement import ExecutionMeasurement
from rehearsal.calibration.backend.private_api import name_untested_releases
from rehearsal.calibration.backend.processes.gpus import Backend
from rehearsal.calibration.backend.processes.launch import is_first_process
from rehearsal.calibration.backend.training.training_task import DeviceName
from rehearsal.calibration.backend.validating.validation_file import Origin, ValidationFile
from rehearsal.simulator.analyses.reported import Reported
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile, list_plan_files
from rehearsal.simulator.planning.plan_source import PlanSource, list_sources
from rehearsal.simulator.planning.text.overrides import Overrides, to_assignments
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths, list_inputs
from rehearsal.simulator.planning.text.swept_values import load_swept_plan, parse_swept_values
from rehearsal.simulator.prediction.any_plan import AnyPlan, to_any_plan
from rehearsal.units import Seconds

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from rehearsal.simulator.analyses.scaling.sweep import SweepValues
    from rehearsal.simulator.prediction.workers.worker_timeline import WorkerTimeline

_Path = str | os.PathLike[str]


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Execution:
    """Result of `run` and `validate`.

    Fields:
        details: the figures. After `run` they include `step_time_s`, and after `validate`
            `is_comm_as_predicted`.
    """

    details: Any
    _text: str
    _findings: Sequence[Finding] = ()

    @property
    def findings(self) -> Findings:
        """The verdicts, warnings and next step of the report, as records."""
        return Findings(merge_findings(self._findings))

    @property
    def worker_timeline(self) -> WorkerTimeline | None:
        """The measured steps, waits and messages of each worker, if `validate` has kept them.

        With several plans or points, read `measured.worker_timeline` of `details.comparisons`.
        """
        # Benchmarks and dry runs have details and comparisons of other kinds.
        comparisons: Sequence[object] = getattr(self.details, "comparisons", [])
        if len(comparisons) != 1:
            return None
        measured = getattr(comparisons[0], "measured", None)
        return measured.worker_timeline if isinstance(measured, ExecutionMeasurement) else None

    def text(self) -> str:
        """Return the report that the command prints."""
        return self._text

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {**self.details.to_json(), "findings": self.findings.to_json()}

    @override
    def __repr__(self) -> str:
        return self._text


class SweepExecution(Execution, Reported):
    """Result of `validate` with `over`, with one row per point.

    `details` has the `verdict`, the `points`, their `median_error` and the `unchecked_pairs`.
    """

    __slots__ = ()

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units."""
        return list(self.details.rows)

    @override
    def _draw(self) -> Figure:
        from rehearsal.calibration.backend.validating.sweep_plot import draw_sweep

        return draw_sweep(self.details)

    @override
    def _build_report(self) -> Answer:
        return cast(Answer, self.details.build_report())


class EmulatedExecution(SweepExecution):
    """Result of `validate` with `shrink` on an emulated network, whose points are scale models."""

    __slots__ = ()

    @override
    def _draw(self) -> Figure:
        from rehearsal.calibration.backend.validating.sweep_plot import draw_scale_models

        return draw_scale_models(self.details)


@name_untested_releases("torch")
def run(  # noqa: PLR0913 - public API
    plan: PlanSource,
    *,
    overrides: Overrides | None = None,
    steps: int = 5,
    network: NetworkMode = "host",
    compute: ComputeMode = "real",
    device: DeviceName = "cpu",
    backend: Backend | None = None,
    seed: int = 0,
    module: str | None = None,
    data: _Path | None = None,
    timeout: Seconds | None = None,
    checkpoint: _Path | None = None,
    resume: _Path | None = None,
) -> Execution:
    """Run a plan on this machine and measure it, as `simulate run` does.

    Args:
        plan, overrides: as for `simulate`.
        steps: number of optimizer steps to time.
        network: `host` uses this machine's network; `emulated` emulates the plan's topology.
        compute: `real` runs the kernels; `timed` sleeps for their predicted duration.
        device: `cpu` or `cuda`.
        backend: `nccl` or `gloo`. Default: NCCL on GPUs, else Gloo.
        seed: random seed.
        module: `FILE.py:FUNCTION` that builds your own module, of which the plan has a capture.
        data: a token file or a directory of images. Default: synthetic data.
        timeout: how long a rank waits for another [s]. Default: ten predicted steps or periods,
            plus a minute on CPUs or five on GPUs.
        checkpoint, resume: files to save to and to resume from, for schemes that exchange
            parameters.

    Raises:
        RehearsalError: the plan cannot run on this machine.
    """
    loaded_plan = to_any_plan(plan, overrides)
    options = _build_options(
        steps=steps, network=network, compute=compute, device=device, backend=backend, seed=seed,
        module=module, data=data, timeout=timeout, checkpoint=checkpoint, resume=resume,
    )  # fmt: skip
    _check_outputs([loaded_plan], options, checkpoint)
    if isinstance(loaded_plan, Plan):
        from rehearsal.calibration.backend.measuring.execution_report import (
            format_execution_report,
            list_execution_findings,
        )

        measurement = runner.run(loaded_plan, options)
        findings = list_execution_findings(measurement)
        return Execution(measurement, format_execution_report(measurement), findings)
    from rehearsal.calibration.backend.benchmarks import list_result_findings, run_benchmark

    benchmark = run_benchmark(loaded_plan, options)
    return Execution(benchmark, benchmark.text(), list_result_findings("the plan", benchmark))


@name_untested_releases("torch")
def validate(  # noqa: PLR0913 - public API
    plans: PlanSource | Iterable[PlanSource],
    *,
    overrides: Overrides | None = None,
    steps: int = 5,
    network: NetworkMode = "host",
    compute: ComputeMode = "real",
    device: DeviceName | None = None,
    backend: Backend | None = None,
    seed: int = 0,
    module: str | None = None,
    data: _Path | None = None,
    timeout: Seconds | None = None,
    dry_run: bool = False,
    library: bool = False,
    shrink: bool = False,
    profile: _Path | None = None,
    trace: _Path | None = None,
    plot_timeline: _Path | None = None,
    keep_timeline: bool = False,
    over: SweepValues | None = None,
    keep: Callable[[SweepExecution], None] | None = None,
    out: _Path | None = None,
) -> Execution:
    """Run plans on this machine or under a launcher, and compare them with their predictions.

    The arguments from `overrides` to `timeout` are those of `run`.

    Args:
        plans: one plan or several.
        device: default: `cpu`; with `shrink`, any GPU. Ranks share GPUs if they outnumber them.
        dry_run: execute one step at full size on fake tensors, and compare collectives and
            memory instead of times.
        library: like `dry_run`, but run the exported job in the plan's own library.
        shrink: first reduce each plan to this machine. With `network="emulated"`, keep its network
            and time its compute; the result is then like that of `over`.
        profile: with `shrink`, this machine's profile. Default: `machine.toml`.
        trace: save the predicted and measured timelines of one plan as a Chrome trace.
        plot_timeline: save a plot with each run's predicted workers above the measured ones.
        keep_timeline: measure the result's `worker_timeline`, as `trace` and `plot_timeline` do.
            RL runs have none.
        over, keep: as for `scale`. Under a launcher, each point runs on the job's first GPUs. The
            result also has `rows`, `to_csv`, `to_pandas` and `plot`.
        out: a JSON file that gets each run once it is timed, for `calibrate`. It excludes
            `shrink`, `dry_run` and `library`, whose runs cannot calibrate.

    Raises:
        RehearsalError: a plan cannot run on this machine.
    """
    if overrides is not None and not isinstance(overrides, Mapping | str):
        overrides = list(overrides)  # they are read several times
    named_plans = [
        (
            os.fspath(source) if isinstance(source, str | os.PathLike) else f"plan {number}",
            load_swept_plan(partial(to_any_plan, source), overrides, over),
        )
        for number, source in enumerate(list_sources(plans), 1)
    ]
    options = _build_options(
        steps=steps, network=network, compute=compute, device=device or "cpu", backend=backend,
        seed=seed, module=module, data=data, timeout=timeout,
        keeps_timeline=bool(keep_timeline or trace or plot_timeline),
    )  # fmt: skip
    training_plans = [(name, plan) for name, plan in named_plans if isinstance(plan, Plan)]
    is_training = len(training_plans) == len(named_plans)
    is_fake = dry_run or library
    is_scale_model = shrink and network == "emulated"
    needs_kernels = device == "cuda" or backend == "nccl" or module or data or profile or trace
    for is_invalid, name, problem in (
        (
            sum((dry_run, library, shrink)) > 1,
            "dry_run",
            "excludes library and shrink, as they do each other",
        ),
        (profile and not shrink, "profile", "requires shrink"),
        (
            over is not None and (is_fake or trace or (shrink and not is_scale_model)),
            "over",
            "excludes dry_run, library and trace, and with shrink requires an emulated network",
        ),
        (out and (is_fake or shrink), "out", "requires real runs of plans at their own size"),
        (
            is_scale_model and needs_kernels,
            "shrink",
            "on an emulated network takes no GPU, module, data, profile or trace",
        ),
        (trace and (is_fake or len(named_plans) > 1), "trace", "requires a real run of one plan"),
        (
            plot_timeline and (is_fake or is_scale_model),
            "plot_timeline",
            "excludes dry_run, library, and shrink on an emulated network",
        ),
        (
            (is_fake or trace or is_scale_model or over is not None or out) and not is_training,
            "plans",
            "must be training plans for this mode",
        ),
    ):
        if is_invalid:
            raise PlanError([PlanIssue(name, problem)], "the request")
    loaded_plans = [plan for _, plan in named_plans]
    _check_outputs(loaded_plans, options, trace, plot_timeline, out, over=over)
    if plot_timeline:
        check_timeline_plot(loaded_plans, Path(plot_timeline))
    if is_scale_model:
        return _run_emulated(training_plans, over, options, keep)
    report: Any
    if is_fake:
        report = _validate_without_gpus(training_plans, library=library)
    elif shrink:
        report = _run_shrunk(named_plans, options, device, profile)
    elif is_training:
        report = _run_plans(training_plans, over, options, _build_origin(overrides, out), keep)
    else:
        from rehearsal.calibration.backend.benchmarks import validate_benchmarks

        report = validate_benchmarks(named_plans, options)
    if trace:
        save_overlay(report, Path(trace))
    if plot_timeline:
        save_timeline_plot(report, Path(plot_timeline))
    return (Execution if over is None else SweepExecution)(
        report, report.text(), report.list_findings()
    )


def _check_outputs(
    plans: Sequence[PlanFile],
    options: ExecutionOptions,
    *outputs: _Path | None,
    over: SweepValues | None = None,
) -> None:
    """Refuse an output that would replace a file which the runs read."""
    if not any(outputs):
        return
    names: list[_Path | None] = [file for plan in plans for file in list_plan_files(plan)]
    names.append(options.data)
    if options.module:
        names.append(options.module.rpartition(":")[0])
    swept = parse_swept_values(over) if isinstance(over, Mapping) else {}
    for values in swept.values():
        if isinstance(values, Sequence):
            names += [value for value in values if isinstance(value, str | os.PathLike)]
    check_output_paths(list_inputs(names), *outputs)


def _build_origin(overrides: Overrides | None, out: _Path | None) -> Origin:
    return Origin(tuple(to_assignments(overrides)), None if out is None else Path(out))


def _run_plans(
    named_plans: list[tuple[str, Plan]],
    over: SweepValues | None,
    options: ExecutionOptions,
    origin: Origin,
    keep: Callable[[SweepExecution], None] | None,
) -> Any:
    """Run plans or a sweep at their own size, and save each run once it is timed."""
    from rehearsal.calibration.backend.validating import sweep, validation

    file = None
    if origin.path is not None and is_first_process():
        file = ValidationFile(origin.path, options.log)

    def save(result: Any) -> Any:
        result = replace(result, origin=origin)
        if file is not None and result.comparisons:
            file.save(result.to_json())
        if keep is not None and over is not None:
            keep(SweepExecution(result, result.text(), result.list_findings()))
        return result

    if over is None:
        return save(validation.validate(named_plans, options, save))
    return save(sweep.validate_sweep(named_plans, over, options, save))


def save_overlay(report: Any, path: Path) -> None:
    """Save the timelines of a validation of one plan; under a launcher, on rank 0 only."""
    from rehearsal.calibration.backend.measuring.trace_overlay import write_overlay

    if is_first_process():
        write_overlay(report.comparisons[0], path)


def check_timeline_plot(plans: Iterable[PlanFile], path: Path) -> None:
    """Raise a `RehearsalError` if the runs of some plans would leave nothing to draw."""
    from rehearsal.simulator.output.plot.style import check_format

    check_format(path)
    if not all(isinstance(plan, Plan) and plan.rollout is None for plan in plans):
        raise UnrunnableError("--plot-timeline applies only to training plans without [rollout]")


def save_timeline_plot(report: Any, path: Path) -> None:
    """Save the plot of the predicted and measured workers; under a launcher, on rank 0 only."""
    from rehearsal.calibration.backend.validating.timeline_plot import plot_timelines

    if is_first_process():
        plot_timelines(report, path)


def _build_options(**values: Any) -> ExecutionOptions:
    for name in ("data", "checkpoint", "resume"):
        if values.get(name) is not None:
            values[name] = Path(values[name])
    if is_first_process():
        values["log"] = _log_to_stderr
    options = ExecutionOptions(**values)
    options.check()
    return options


def _log_to_stderr(line: str) -> None:
    if sys.stderr is not None:  # a shell may have closed it
        sys.stderr.write(f"{line}\n")
        sys.stderr.flush()


def _validate_without_gpus(named_plans: list[tuple[str, Plan]], *, library: bool) -> Any:
    """Run plans on fake tensors, in their own library or in the backend."""
    if library:
        from rehearsal.calibration.backend.library_validation.validation import validate_plans

        with name_untested_releases("transformers"):
            return validate_plans(named_plans)
    from rehearsal.calibration.backend.validating.dry_run import dry_run_plans

    return dry_run_plans(named_plans)


def _run_emulated(
    named_plans: list[tuple[str, Plan]],
    over: SweepValues | None,
    options: ExecutionOptions,
    keep: Callable[[SweepExecution], None] | None,
) -> EmulatedExecution:
    from rehearsal.calibration.backend.shrinking.emulated_comparison import compare_emulated

    def wrap(comparison: Any) -> EmulatedExecution:
        return EmulatedExecution(comparison, comparison.text(), comparison.list_findings())

    return wrap(
        compare_emulated(named_plans, over, options, keep and (lambda part: keep(wrap(part))))
    )


def _run_shrunk(
    named_plans: list[tuple[str, AnyPlan]],
    options: ExecutionOptions,
    device: DeviceName | None,
    profile: _Path | None,
) -> Any:
    from rehearsal.calibration.backend.shrinking.report import validate_shrunk

    path = None if profile is None else Path(profile)
    return validate_shrunk(named_plans, options, device=device, profile=path)
