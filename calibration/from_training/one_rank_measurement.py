"""Turn the file of a one-rank job into measurements of the plan's compute, host and memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import quantiles
from typing import Any

from rehearsal.calibration.from_training.measurement import (
    TrainingMeasurement,
    UnusableMeasurementError,
    reject_mock_device,
)
from rehearsal.calibration.from_training.one_rank_traffic import (
    Traffic,
    Volume,
    describe_differences,
    predict_traffic,
    sum_traffic,
)
from rehearsal.calibration.one_rank.result_file import (
    EMPTY_FIELDS,
    DamagedResultError,
    MeasuredDepth,
    OneRankResult,
    parse_result,
)
from rehearsal.calibration.trimmed_mean import trimmed_mean
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS
from rehearsal.simulator.analyses.traces.device_match import (
    describe_other_device,
    find_catalogue_device,
)
from rehearsal.simulator.analyses.traces.traced_step import TracedDevice
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.exporting.one_rank_plans import (
    build_host_probe,
    build_stage_plan,
    count_layers,
    describe_job,
)
from rehearsal.simulator.planning.post_training.objectives import sequences_per_sample
from rehearsal.simulator.planning.precision.low_precision import peak_flops
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import has_varying_shapes
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.profiles.step_components import TimedComponent
from rehearsal.topologies.hardware import FULL_PRECISIONS
from rehearsal.units import Ratio, Seconds

_MAX_QUIET_SPREAD: Ratio = 0.1  # interquartile range of the step times over their median
_MIN_STEPS_FOR_SPREAD = 4
_MIN_EXECUTED_SHARE: Ratio = 0.5  # of the model's FLOP, as causal attention skips half of its own


def read_one_rank_measurement(
    content: bytes, plan: ResolvedPlan, source: str
) -> TrainingMeasurement:
    """Extrapolate a one-rank job's measurements to the layers of one of the plan's ranks.

    Raises:
        UnusableMeasurementError: The file is damaged, has no step times, or has timed NaNs.
        PlanError: It measures another job or device.
    """
    try:
        result = parse_result(content)
    except DamagedResultError as error:
        raise UnusableMeasurementError(*error.args) from None
    reject_mock_device(result.environment.get("device", ""))
    if defect := result.find_defect():
        raise UnusableMeasurementError(defect, "remove the cause, and run the job again")
    # Only the Transformers script of a job of version 1 drew random lengths.
    has_random_lengths = (
        not result.has_full_length
        and has_varying_shapes(plan.batch)
        and "accelerate" in result.environment
    )
    result, plan = _reconcile_autocast(result, plan)
    stage_plan = build_stage_plan(plan, has_full_length=not has_random_lengths)
    measured_depths = _keep_common_observations(
        [measured for measured in result.runs if not measured.is_host_probe]
    )
    probes = [measured for measured in result.runs if measured.is_host_probe]
    if not all(probe.step_times_s for probe in probes):
        probes = []
    num_layers = count_layers(stage_plan)
    if issues := list(_find_contradictions(result, stage_plan)):
        raise PlanError(issues, source)
    if len(measured_depths) == 1 and measured_depths[0].layers != num_layers:
        problem = (
            f"has only a run of {measured_depths[0].layers} layers, but the plan needs {num_layers}"
        )
        raise UnusableMeasurementError(problem, "run the one-rank job again")
    if _step_time(measured_depths[-1]) < _step_time(measured_depths[0]):
        problem = "has a shorter step with more layers, so other work disturbed the run"
        raise UnusableMeasurementError(problem, "run the job again on an idle machine")
    kernels = _extrapolate_kernels(measured_depths, num_layers)
    notes = [*result.describe_failures(), *_check_validity(result, measured_depths)]
    if kernels and not has_random_lengths and _beats_peak_rate(kernels, stage_plan):
        # Up to version 0.5, a job stored the host's operators if the profiler saw no GPU kernel.
        notes.append("its kernel times are ignored, as they are faster than the GPU's peak rate")
        kernels = {}
    # The host and the GPU work in parallel. Each is linear in the depth, but the step may not be.
    probe_time = _extrapolate(probes, num_layers, _step_time) if probes else 0.0
    step_time = max(
        _extrapolate(measured_depths, num_layers, _step_time), sum(kernels.values()), probe_time
    )
    origin = "one rank"
    if len(measured_depths) > 1:
        depths = " and ".join(str(measured.layers) for measured in measured_depths)
        origin += f", {num_layers} layers from {depths}"
    companions = []
    if probes and (probe_plan := build_host_probe(stage_plan)):
        companions.append(
            TrainingMeasurement(
                step_time=probe_time,
                origin=f"{origin}, host probe",
                is_one_rank=True,
                plan=probe_plan,
            )
        )
    # The phase of the peak can change with the depth, so each is extrapolated by itself.
    peaks = (
        _extrapolate(measured_depths, num_layers, lambda measured: measured.passes_peak_bytes),
        _extrapolate(measured_depths, num_layers, lambda measured: measured.optimizer_peak_bytes),
    )
    cached = _extrapolate(measured_depths, num_layers, _cached_bytes)
    if not any("collectives" in measured.failures for measured in measured_depths):
        traffic = _extrapolate_traffic(measured_depths, num_layers)
        notes += describe_differences(traffic, predict_traffic(stage_plan))
    return TrainingMeasurement(
        step_time=step_time,
        origin=origin,
        allocated_bytes=max(peaks) or None,
        reserved_bytes=max(peaks) + cached if measured_depths[0].reserved_bytes else None,
        components=kernels,
        is_one_rank=True,
        plan=stage_plan,
        companions=companions,
        notes=tuple(notes),
    )


def _reconcile_autocast(
    result: OneRankResult, plan: ResolvedPlan
) -> tuple[OneRankResult, ResolvedPlan]:
    """Return the result and the plan with equal kernels, if only the default of autocast differs.

    Jobs that 0.10 exported name autocast's kernels also in fp32, where it does not run. They ran
    16-bit weights without it.
    """
    measured = result.settings.get("model.kernels")
    planned = plan.model.kernels
    if {measured, planned} != set(HF_KERNELS) or plan.source.is_written("model.kernels"):
        return result, plan
    if plan.training.precision in FULL_PRECISIONS:
        return result.with_derived(settings={**result.settings, "model.kernels": planned}), plan
    return result, resolve_plan(plan.source.replace({"model.kernels": measured}))


def _keep_common_observations(measured_depths: Sequence[MeasuredDepth]) -> list[MeasuredDepth]:
    """Drop each observation that failed at any depth, as one depth cannot be extrapolated."""
    empty: dict[str, Any] = {}
    for measured in measured_depths:
        for observation in measured.failures:
            empty |= EMPTY_FIELDS[observation]
    return [measured.with_derived(**empty) for measured in measured_depths]


def _find_contradictions(result: OneRankResult, plan: ResolvedPlan) -> Iterator[PlanIssue]:
    hint = "the plan must describe the exported job; edit it or use --set"
    for key, planned in describe_job(plan).items():
        if key not in result.settings:
            raise UnusableMeasurementError(f"lacks settings.{key}", "run the one-rank job again")
        if (measured := result.settings[key]) != planned:
            yield PlanIssue(key, f"the run has {measured}, but the plan has {planned}", hint)
    device = plan.built_cluster.device
    name = result.environment.get("device", "")
    gpu = TracedDevice(name=name, num_sms=result.gpu_sms, memory_bytes=result.gpu_memory_bytes)
    if result.is_gpu == device.is_cpu:
        problem = f"the job ran on {name or 'another device'}, but the plan has {device.name}"
        yield PlanIssue("cluster.device", problem, hint)
    elif result.is_gpu and (difference := describe_other_device(gpu, device)):
        match = find_catalogue_device(gpu) or "FILE.toml"
        hint = f"run the job on the plan's GPU, or calibrate with --set cluster.device={match}"
        yield PlanIssue("cluster.device", f"the job ran on {difference}", hint)


def _extrapolate(
    measured_depths: Sequence[MeasuredDepth],
    num_layers: int,
    quantity: Callable[[MeasuredDepth], float],
) -> float:
    """Return a quantity at `num_layers`. It is linear in the depth, and never falls with it."""
    low, high = measured_depths[0], measured_depths[-1]
    per_layer = max(quantity(high) - quantity(low), 0.0) / max(high.layers - low.layers, 1)
    return max(quantity(high) + per_layer * (num_layers - high.layers), 0.0)


def _step_time(measured: MeasuredDepth) -> Seconds:
    """Return the mean step, without the fake collectives' copies on the compute stream."""
    overlapped = measured.side_stream_copies_s
    if overlapped is None:  # version 1 did not record the streams
        overlapped = measured.collective_copies_s if measured.kernels_s else 0.0
    return trimmed_mean(measured.step_times_s) - max(measured.collective_copies_s - overlapped, 0.0)


def _cached_bytes(measured: MeasuredDepth) -> float:
    return measured.reserved_bytes - max(measured.passes_peak_bytes, measured.optimizer_peak_bytes)


def _extrapolate_kernels(
    measured_depths: Sequence[MeasuredDepth], num_layers: int
) -> dict[TimedComponent, Seconds]:
    times: dict[TimedComponent, Seconds] = {}
    for name in measured_depths[-1].kernels_s:
        times[name] = _extrapolate(
            measured_depths,
            num_layers,
            lambda measured: measured.kernels_s.get(name, 0.0),  # noqa: B023 - called at once
        )
    if "elementwise" in times:
        times["elementwise"] -= _extrapolate(
            measured_depths, num_layers, lambda measured: measured.collective_copies_s
        )
    return {name: time for name, time in times.items() if time > 0}


def _beats_peak_rate(kernels: Mapping[TimedComponent, Seconds], plan: ResolvedPlan) -> bool:
    """Return whether the GEMMs, attention and convolutions take less time than is possible."""
    model = plan.built_model
    device = plan.built_cluster.device
    num_sequences = plan.batch.global_ * sequences_per_sample(plan.training)
    flop = (model.forward_flop() + model.backward_flop()) * num_sequences / plan.world_size
    math_time = sum(t for name, t in kernels.items() if name not in {"elementwise", "optimizer"})
    return math_time < _MIN_EXECUTED_SHARE * flop / peak_flops(device, plan.training.precision)


def _extrapolate_traffic(measured_depths: Sequence[MeasuredDepth], num_layers: int) -> Traffic:
    by_depth = {
        measured.layers: sum_traffic(
            (row.op, row.group_size, row.bytes, row.calls) for row in measured.collectives
        )
        for measured in measured_depths
    }

    def extrapolate(kind: tuple[str, int], field: int) -> float:
        return _extrapolate(
            measured_depths,
            num_layers,
            lambda measured: by_depth[measured.layers].get(kind, Volume())[field],
        )

    kinds = by_depth[measured_depths[-1].layers]
    return {kind: Volume(extrapolate(kind, 0), extrapolate(kind, 1)) for kind in kinds}


def _check_validity(
    result: OneRankResult, measured_depths: Sequence[MeasuredDepth]
) -> Iterator[str]:
    if result.is_gpu and not all(measured.has_finite_weights for measured in measured_depths):
        yield "the job did not check its weights for NaNs, on which a GPU runs faster"
    samples = [
        measured.step_times_s
        for measured in measured_depths
        if len(measured.step_times_s) >= _MIN_STEPS_FOR_SPREAD
    ]
    spread = max(
        ((high - low) / middle for low, middle, high in map(quantiles, samples)), default=0
    )
    if spread > _MAX_QUIET_SPREAD:
        yield (
            f"its step times vary by {spread:.0%}, and extrapolation multiplies that; run the job"
            " again on an idle machine, or with more --steps"
        )
