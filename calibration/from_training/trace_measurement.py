"""Turn a profiler trace into a measurement of each component of the step."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from rehearsal.calibration.from_training.measurement import (
    TrainingMeasurement,
    UnusableMeasurementError,
)
from rehearsal.simulator.analyses.traces.findings import (
    find_plan_contradictions,
    iter_trace_findings,
    measure_launch_wait,
)
from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.kernel_classes import coarsen_classes
from rehearsal.simulator.profiles.step_components import TimedComponent
from rehearsal.units import Seconds


def measure_trace(trace: TracedStep, plan: ResolvedPlan, source: str) -> TrainingMeasurement:
    """Return the times of a trace's components, and check it against its plan.

    Raises:
        PlanError: It comes from another GPU or world size. The error names `source`.
        UnusableMeasurementError: Its number of steps is unknown.
    """
    if issues := list(find_plan_contradictions(trace, plan)):
        raise PlanError(issues, source)
    if not trace.has_step_count:
        raise UnusableMeasurementError(
            "has neither step markers nor optimizer annotations",
            "give the number of optimizer steps in the trace with --steps",
        )
    noun = "steps" if trace.num_steps > 1 else "step"
    return TrainingMeasurement(
        step_time=trace.step_time_s,
        origin=f"trace of {trace.source}, mean of {trace.num_steps} {noun}",
        components=_measure_components(trace, plan) if trace.is_profiled else {},
        phases=trace.phases_s,
        input_wait=trace.input_wait_s,
        rank_wait=_measure_wait_for_slow_gpu(trace),
        is_trace=True,
        is_profiled=trace.is_profiled,
        notes=(*map(describe_finding, iter_trace_findings(trace, plan)), *_describe_limits(trace)),
    )


def _measure_components(trace: TracedStep, plan: ResolvedPlan) -> Mapping[TimedComponent, Seconds]:
    if trace.idle_s is None:
        return {}
    # A prediction adds the slowdown from overlapped communication itself.
    slowdown = plan.profile.overlap_slowdown
    class_times = {
        name: time - trace.overlapped_classes_s.get(name, 0.0) * slowdown / (1 + slowdown)
        for name, time in trace.kernel_classes_s.items()
    }
    # A prediction counts copies within a GPU as element-wise kernels.
    class_times["elementwise"] = class_times.get("elementwise", 0.0) + trace.device_copies_s
    components: dict[TimedComponent, Seconds] = {
        name: time for name, time in coarsen_classes(class_times).items() if time
    }
    if trace.has_all_ranks and trace.transfer_s:
        components["collectives"] = sum(trace.transfer_s.values())
    wait_for_hosts = (trace.rank_wait_s or 0.0) - _measure_wait_for_slow_gpu(trace)
    # On a CPU, autograd's own time between operators is in no class.
    unclassified_time = max((trace.compute_s or 0.0) - sum(trace.kernel_classes_s.values()), 0.0)
    components["host"] = measure_launch_wait(trace, plan) + wait_for_hosts + unclassified_time
    if plan.training.has_cpu_optimizer and trace.optimizer_wait_s:
        components["cpu_optimizer"] = trace.optimizer_wait_s
    # Without offloading, such copies move the input, which a prediction does not time.
    if plan.training.offloads and trace.host_copies_s:
        components["host_copy"] = trace.host_copies_s
    return components


def _measure_wait_for_slow_gpu(trace: TracedStep) -> Seconds:
    """Return the waiting that slower kernels on one rank explain. The rest is a late host."""
    if not trace.ranks or trace.compute_s is None:
        return 0.0
    longest_compute = max(rank.compute_s for rank in trace.ranks)
    return min(trace.rank_wait_s or 0.0, max(longest_compute - trace.compute_s, 0.0))


def _describe_limits(trace: TracedStep) -> Iterator[str]:
    if trace.is_simulated:
        yield "the trace is a simulated timeline, not a measurement"
    elif trace.device.is_gpu is False:
        yield "profiling slows a CPU's operators down; a log of the same job is more exact"
