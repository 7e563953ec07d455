"""Validate a parallel layout, check that it fits in memory, and predict its step time."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.limits import (
    canonical_metric,
    get_run_total,
)
from rehearsal.simulator.analyses.search.parallel_layout import (
    Layout,
    layout_overrides,
    resolve_for_memory,
)
from rehearsal.simulator.analyses.search.prune_reasons import OUT_OF_MEMORY
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.planning.hardware.node_devices import with_equal_nodes
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.network.worker_layout import even_worker_layout
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.launch_failures import list_kernel_failures
from rehearsal.simulator.prediction.measured_peak import has_measured_fit
from rehearsal.simulator.prediction.resolve import find_utilization, needs_fused_loss
from rehearsal.simulator.prediction.step.steady_state import num_simulated_microbatches
from rehearsal.simulator.prediction.sweeping.methods import FastEstimate, PredictionMethod
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator, PointRequest
from rehearsal.simulator.prediction.sweeping.point_ranges import UNCERTAINTY
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Bytes, Count, Seconds

MIN_PREDICTION_WORK: Count = 200
_MIN_ROLLOUT_WORK: Count = 2_400  # for simulating the generators
_CHECK_WORK: Count = 100
_PASSES_PER_ZERO3_LAYER = 2
_PASSES_PER_OVERLAPPED_LAYER = 6  # when forward and backward passes overlap
# With unequal stages, overlapped passes seldom reach a steady state, and are simulated repeatedly.
_MIXED_OVERLAP_FACTOR = 2


class LayoutCheck(NamedTuple):
    """The reason for rejecting a layout, if any, its peak memory, and whether that is safe."""

    problem: str
    memory: Bytes = inf
    is_safe: bool = False


class LayoutEvaluator:
    """Validates and predicts parallel layouts of one plan, counting the simulation work.

    Args:
        changes: Further overrides of the plan, for predictions only.
        known: Layouts that need no further prediction.

    Fields:
        work_done: Simulated passes of a micro-batch through a stage so far. Unlike CPU time, this
            measure is the same on every machine.
    """

    def __init__(
        self,
        request: SearchRequest,
        predictions: PointEvaluator,
        changes: Mapping[str, Any] | None = None,
        known: Mapping[Layout, SweepPoint] | None = None,
    ) -> None:
        self._request = request
        self._predictions = predictions
        self._changes = changes or {}
        self._known = known or {}
        self._num_blocks = request.resolved.built_model.num_blocks
        self._min_work = _MIN_ROLLOUT_WORK if request.plan.rollout else MIN_PREDICTION_WORK
        # The fastest type alone gets the same limits as the cluster that it is compared with.
        cluster = request.plan.cluster
        self._is_mixed_question = cluster.has_unequal_nodes or request.wanted == "winner"
        self.work_done: Count = 0

    def is_candidate(self, layout: Layout) -> bool:  # noqa: ARG002 - subclasses read it
        """Return whether a layout is worth checking."""
        return True

    def check(self, layout: Layout) -> LayoutCheck:
        """Validate a layout and compute its memory, which is faster than timing it."""
        request = self._request
        self.work_done += _CHECK_WORK
        try:
            plan = request.plan.replace(layout_overrides(request.plan, layout))
            if request.library and (issues := check_library_support(plan)):
                return LayoutCheck(f"not launchable: {issues[0].problem}")
            worker_plan = resolve_for_memory(_single_worker_plan(plan))
            if issues := list_kernel_failures(worker_plan):
                return LayoutCheck(f"not launchable: {issues[0].problem}")
            memory = find_utilization(worker_plan) * request.capacity
            is_safe = memory <= request.safe_memory_limit and not needs_fused_loss(worker_plan)
            is_safe = is_safe or has_measured_fit(worker_plan)
        except PlanError as error:
            return LayoutCheck(f"invalid: {error.faults[0].key}")
        except RehearsalError as error:
            return LayoutCheck(f"cannot run: {' '.join(str(error).split())}")
        problem = OUT_OF_MEMORY if memory > request.memory_limit else ""
        return LayoutCheck(problem, memory, is_safe)

    def fit_stages(self, layout: Layout) -> tuple[int, ...] | None:
        """Return the blocks per stage that `balance = "time"` chooses by the exact memory."""
        plan = self._request.plan
        self.work_done += _CHECK_WORK
        try:
            changes = layout_overrides(plan, layout._replace(balance="time", stages=None))
            split = resolve_for_memory(plan.replace(changes)).work_split
        except RehearsalError:
            return None
        return split.blocks_per_stage if split else None

    def predict(
        self, layout: Layout, may_win: Callable[[SweepPoint], bool] | None = None
    ) -> SweepPoint:
        """Simulate a layout.

        Args:
            may_win: If given, a layout on a graph is estimated first. That estimate is returned if
                this function rules it out.
        """
        self.work_done += self.estimate_work(layout)
        if layout in self._known:
            return self._known[layout]
        if may_win and self._request.plan.cluster.has_graph:
            point = self._run_prediction(layout, FastEstimate())
            if not (is_estimate(point) and may_win(point)):
                return point
        return self._run_prediction(layout, "event")

    def _run_prediction(self, layout: Layout, method: PredictionMethod) -> SweepPoint:
        plan = self._request.plan
        num_devices = layout.nodes * plan.cluster.gpus_per_node
        changes = {**layout_overrides(plan, layout), **self._changes}
        # A time budget also covers the intervals that a table of the best layouts will read.
        eager_parts = [UNCERTAINTY] if self._request.budget else []
        request = PointRequest(plan, layout.settings, changes, method, num_devices, (), eager_parts)
        ((_, point),) = self._predictions.evaluate([request])
        return point

    def estimate_work(self, layout: Layout) -> Count:
        """Estimate how many micro-batch passes through a stage predicting `layout` simulates."""
        plan = self._request.plan
        num_microbatches = plan.batch.global_ // (layout.micro * layout.data)
        num_truncated = num_simulated_microbatches(
            plan.cluster, layout.schedule, layout.pipeline, num_microbatches
        )
        # If a short step does not reach a steady state, the whole step is simulated.
        expected_microbatches = (num_truncated + num_microbatches) / 2
        passes_per_microbatch = layout.num_stages
        if layout.zero == 3:
            passes_per_microbatch = max(
                passes_per_microbatch, _PASSES_PER_ZERO3_LAYER * self._num_blocks
            )
        if layout.is_paired:
            passes_per_microbatch = _PASSES_PER_OVERLAPPED_LAYER * self._num_blocks
            if self._is_mixed_question:
                passes_per_microbatch *= _MIXED_OVERLAP_FACTOR
        return max(expected_microbatches * passes_per_microbatch, self._min_work)


def _single_worker_plan(plan: Plan) -> Plan:
    """Return one worker's plan for an asynchronous or local-update scheme."""
    sync_config = plan.synchronization
    if not sync_config.spec.has_independent_workers or sync_config.has_threads:
        return plan
    from rehearsal.simulator.prediction.workers.worker_steps import build_worker_plan  # noqa: PLC0415 - it loads all routing

    worker_layout = even_worker_layout(plan.cluster, sync_config.workers or plan.parallelism.data)
    # Schemes differ in where the optimizer is; the prediction decides.
    return build_worker_plan(with_equal_nodes(plan), worker_layout, has_optimizer=False)


def step_time(point: SweepPoint) -> Seconds:
    """Return the step time of a predicted layout [s]."""
    assert point.measures
    return point.measures.step_time_s


def is_estimate(point: SweepPoint) -> bool:
    """Whether a layout's step time ignores contention between its collectives."""
    return point.measures is not None and point.measures.is_estimate


def _scaled_peak_memory(point: SweepPoint, request: SearchRequest) -> Bytes:
    """Return the peak memory utilization times `request.capacity`; inf if infeasible [B]."""
    metrics = point.measures
    if metrics is None or not metrics.fits_if_launched:
        return inf
    return metrics.memory_peak_bytes / metrics.memory_capacity_bytes * request.capacity


def fits_memory(point: SweepPoint, request: SearchRequest) -> bool:
    """Whether a layout's peak memory leaves the requested fraction of GPU memory free."""
    return _scaled_peak_memory(point, request) <= request.memory_limit


def fits_with_error_margin(point: SweepPoint, request: SearchRequest) -> bool:
    """Whether a layout fits in GPU memory even if its peak memory is underestimated."""
    is_safe = point.measures is not None and point.measures.verdict_if_launched == "yes"
    return is_safe and fits_memory(point, request)


def is_launchable(point: SweepPoint, request: SearchRequest) -> bool:
    """Whether a point's job launches, in the requested training library if there is one."""
    if point.plan is None:
        return True
    if point.status == "cannot_launch" and list_kernel_failures(freeze_plan(point.plan)):
        return False
    return not (request.library and check_library_support(point.plan))


def objective_sort_key(point: SweepPoint, request: SearchRequest) -> tuple[float, ...]:
    """Return the key that ranks layouts by the search objective; smaller is better."""
    metrics = point.measures
    assert metrics is not None
    time = metrics.step_time_s
    num_devices = metrics.devices
    match request.objective:
        case "time":
            return time, num_devices
        case "throughput":
            return num_devices / metrics.samples_per_s, num_devices
        case "devices":
            return num_devices, time
        case "days" | "cost" | "money" | "energy" as name:
            # All layouts that end within a reservation cost the same.
            return get_run_total(point, canonical_metric(name)), num_devices, time
