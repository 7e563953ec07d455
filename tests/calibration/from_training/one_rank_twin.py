"""The file that a one-rank job would write on a GPU that behaves as a given profile says."""

from rehearsal.calibration.from_training.one_rank_traffic import predict_traffic
from rehearsal.calibration.one_rank.result_file import (
    Collective,
    MeasuredDepth,
    OneRankResult,
    format_result,
)
from rehearsal.simulator.interop.exporting.one_rank_plans import (
    build_host_probe,
    build_stage_plan,
    choose_depths,
    describe_job,
    with_layers,
)
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.free_communication import (
    predict_isolated_kernels,
    predict_isolated_step,
)
from rehearsal.simulator.prediction.step.partitioning import partition_plan


def simulate_one_rank_job(plan):
    """Return the text of `one-rank.json` for an H100 plan whose profile is the truth."""
    stage_plan = build_stage_plan(resolve_plan(plan))
    depths, probe = choose_depths(stage_plan), build_host_probe(stage_plan)
    runs = [_simulate_depth(with_layers(stage_plan, depth), depth) for depth in depths]
    for depth in depths:
        variant = with_layers(probe, depth)
        step_time = predict_isolated_step(variant, variant.profile)
        runs.append(MeasuredDepth.from_step_times(depth, [step_time], is_host_probe=True))
    environment = {"device": "NVIDIA H100 80GB HBM3"}
    settings = describe_job(stage_plan)
    return format_result(
        OneRankResult(
            settings=settings,
            is_gpu=True,
            environment=environment,
            gpu_sms=132,
            gpu_memory_bytes=85e9,
            has_full_length=True,
            runs=runs,
        )
    )


def _simulate_depth(plan, depth):
    memory = find_step_peak(partition_plan(plan)).breakdown
    return MeasuredDepth(
        layers=depth,
        is_host_probe=False,
        step_times_s=[predict_isolated_step(plan, plan.profile)],
        collective_copies_s=0.0,
        side_stream_copies_s=0.0,
        has_finite_weights=True,
        kernels_s=predict_isolated_kernels(plan, plan.profile),
        passes_peak_bytes=memory.allocated,
        optimizer_peak_bytes=memory.states,
        reserved_bytes=memory.reserved,
        collectives=[
            Collective(op=op, group_size=group_size, bytes=round(size / calls), calls=round(calls))
            for (op, group_size), (calls, size) in predict_traffic(plan).items()
        ],
    )
