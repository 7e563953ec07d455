"""What a trace says beyond its times: contradictions with the plan, and causes of idle time."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from rehearsal.simulator.analyses.traces.device_match import (
    describe_other_device,
    find_catalogue_device,
    is_same_product,
)
from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Seconds

_MIN_SHARE = 0.03  # of the step, for a cause to be worth a note
_SLOW_GPU_RATIO = 1.03  # compute time relative to the median rank


def find_plan_contradictions(trace: TracedStep, plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield an issue for each sign that the trace comes from another job than the plan."""
    hint = "the plan must describe the traced run; edit it or use --set"
    if trace.world_size not in {None, plan.world_size}:
        problem = (
            f"the trace has a world size of {trace.world_size}, but the plan has {plan.world_size}"
        )
        yield PlanIssue("cluster", problem, hint, 1, 1)
    if trace.phases_s and not plan.source.rollout:
        yield PlanIssue("rollout", "the trace is of RL, but the plan has no [rollout]", hint, 1, 1)
    traced = trace.device
    planned = plan.built_cluster.device
    devices = [planned, *(device for device, _ in count_nodes_by_device(plan.cluster))]
    if traced.is_gpu is False and not planned.is_cpu and not plan.cluster.cores:
        problem = f"the trace has no GPU kernels, but the plan has {planned.name}"
        yield PlanIssue("cluster.device", problem, "record it with ProfilerActivity.CUDA", 1, 1)
    elif all(
        describe_other_device(traced, device) and not is_same_product(traced, device)
        for device in devices
    ):
        problem = f"the trace ran on {describe_other_device(traced, planned)}"
        if name := find_catalogue_device(traced):
            hint = f"{hint} cluster.device={name}"
        yield PlanIssue("cluster.device", problem, hint, 1, 1)


def iter_trace_findings(trace: TracedStep, plan: ResolvedPlan) -> Iterator[Finding]:
    """Yield the caveats of a trace, and each cause of idle time with its plan key."""
    yield from (Finding("warning", note) for note in trace.notes)
    planned = plan.built_cluster.device
    difference = describe_other_device(trace.device, planned)
    is_planned = not all(
        describe_other_device(trace.device, d) for d in plan.cluster.list_devices()
    )
    if difference and is_same_product(trace.device, planned) and not is_planned:
        text = f"the trace ran on {difference}; check cluster.device"
        yield Finding("warning", text, key="cluster.device")
    yield from _iter_communication_findings(trace, plan)
    if trace.is_profiled and trace.device.is_gpu and trace.idle_s is not None:
        yield from _iter_idle_findings(trace, plan)


def _iter_communication_findings(trace: TracedStep, plan: ResolvedPlan) -> Iterator[Finding]:
    if trace.is_profiled and trace.exposed_s is not None and not trace.has_all_ranks:
        if trace.under_way_s:
            text = "communication includes waiting; a directory with all ranks' traces separates it"
            yield Finding("note", text)
        elif plan.world_size > 1:
            text = f"the trace has no communication, but the plan has {plan.world_size} GPUs"
            yield Finding("warning", text)
    late = next((rank for rank in trace.ranks if rank.rank == trace.late_rank), None)
    if late is None:
        return
    text = f"the others wait {format_seconds(late.caused_wait_s)} per step for rank {late.rank}"
    slowdown = late.compute_s / (median(r.compute_s for r in trace.ranks if r is not late) or 1.0)
    figures = {"caused_wait_s": late.caused_wait_s, "slowdown": slowdown}
    key = ""
    if plan.parallelism.pipeline > 1:
        text += "; its pipeline stage may have more work"
    elif slowdown > _SLOW_GPU_RATIO:
        node = late.rank // plan.cluster.gpus_per_node
        key = "cluster.stragglers"
        text += f", as with [[cluster.stragglers]] nodes = [{node}], slowdown = {slowdown:.2f}"
    else:
        text += ", whose host is behind: its kernels are no slower"
    yield Finding("warning", text, key=key, figures=figures)


def measure_launch_wait(trace: TracedStep, plan: ResolvedPlan) -> Seconds:
    """Return the idle time that neither the data loader nor a planned CPU optimizer explains."""
    optimizer_wait = trace.optimizer_wait_s if plan.training.has_cpu_optimizer else 0.0
    return max((trace.idle_s or 0.0) - trace.input_wait_s - optimizer_wait, 0.0)


def _iter_idle_findings(trace: TracedStep, plan: ResolvedPlan) -> Iterator[Finding]:
    step_time = trace.step_time_s
    input_wait = trace.input_wait_s
    samples_per_s = plan.batch.global_ / plan.cluster.nodes / step_time
    read_rate = f"cluster.read_rate = {float(f'{samples_per_s:.3g}'):g}"
    if input_wait > _MIN_SHARE * step_time:
        text = f"the GPU waits {format_seconds(input_wait)} per step for data, as with {read_rate}"
        yield Finding(
            "warning", text, key="cluster.read_rate", figures={"input_wait_s": input_wait}
        )
    host_time = measure_launch_wait(trace, plan)
    if host_time <= _MIN_SHARE * step_time or plan.parallelism.pipeline > 1:
        return
    free_time = step_time - host_time - (trace.rank_wait_s or 0.0)
    text = (
        f"the GPU waits {format_seconds(host_time)} per step for the profiled host; with a free"
        f" host, a step takes {format_seconds(free_time)}"
    )
    yield Finding("warning", text, figures={"host_wait_s": host_time, "step_time_s": free_time})
