"""Checks and predicts single layouts with the real validator and engine."""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from rehearsal.simulator.analyses.search.layout import Layout, changes
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.whole_run import spent
from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.planning.libraries import unsupported
from rehearsal.simulator.planning.node_devices import EVEN
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.workers import workers_on
from rehearsal.simulator.prediction.memory.devices import fullest_device
from rehearsal.simulator.prediction.runs.own_steps import worker_plan
from rehearsal.simulator.prediction.step.steady import microbatches_to_run
from rehearsal.simulator.prediction.sweeping.measuring import Estimate, Method
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.prediction.sweeping.predicting import Predictions, Question
from rehearsal.topologies.units import Bytes, Count, Seconds

_LEAST_WORK: Count = 200  # of any prediction
_CHECK_WORK: Count = 100
_ALWAYS_ESTIMATED: Count = 10_000  # work beyond which a graph may take minutes
_PER_GATHERED_LAYER = 2  # passes that a layer counts as under ZeRO-3
_PER_PAIRED_LAYER = 6  # and where a forward and a backward pass overlap


class Check(NamedTuple):
    """Why a layout is ruled out, if it is, and its peak memory if known [B]."""

    problem: str
    memory: Bytes = inf


class Evaluator:
    """Evaluates layouts of the request's plan.

    Fields:
        work: done so far, in simulated passes of a micro-batch through a stage. Unlike
            a time, it is the same on every machine [1].
    """

    def __init__(self, request: Request, predictions: Predictions) -> None:
        self._request, self._predictions = request, predictions
        self._blocks = request.plan.build_model().num_blocks
        self.work: Count = 0

    def check(self, layout: Layout) -> Check:
        """Validate a layout and compute its memory, which is quicker than its time."""
        request = self._request
        self.work += _CHECK_WORK
        try:
            plan = request.plan.replace(changes(request.plan, layout))
            if request.library and (faults := unsupported(plan)):
                return Check(f"not launchable: {faults[0].problem}")
            share = fullest_device(_worker(plan), stops_at_oom=True).share
        except PlanError as error:
            return Check(f"invalid: {error.faults[0].key}")
        except RehearsalError as error:
            return Check(f"cannot run: {' '.join(str(error).split())}")
        memory = share * request.capacity
        return Check("out of memory" if memory > request.memory else "", memory)

    def predict(self, layout: Layout) -> Point:
        """Predict a layout, by an estimate on a large graph; results are cached."""
        is_long = self.work_of(layout) > _ALWAYS_ESTIMATED
        return self._answer(layout, Estimate(max_overlap=inf) if is_long else Estimate())

    def simulate(self, layout: Layout) -> Point:
        """The same with the event engine on any network."""
        return self._answer(layout, "event")

    def _answer(self, layout: Layout, method: Method) -> Point:
        plan = self._request.plan
        self.work += self.work_of(layout)
        devices = layout.nodes * plan.cluster.devices_per_node
        asked = Question(plan, layout.settings, changes(plan, layout), method, devices)
        ((_, point),) = self._predictions.each([asked])
        return point

    def work_of(self, layout: Layout) -> Count:
        """The work of predicting a layout; see `work`."""
        plan = self._request.plan
        count = plan.batch.global_ // (layout.micro * layout.data)
        short = microbatches_to_run(plan.cluster, layout.schedule, layout.pipeline, count)
        # If a short step does not reach a steady state, the whole step is simulated.
        microbatches = (short + count) / 2
        passes = layout.num_stages
        if layout.zero == 3:
            passes = max(passes, _PER_GATHERED_LAYER * self._blocks)
        if layout.is_paired:
            passes = _PER_PAIRED_LAYER * self._blocks
        return max(microbatches * passes, _LEAST_WORK)


def _worker(plan: Plan) -> Plan:
    """The plan of one worker of a relaxed scheme; any other plan as it is."""
    keys = plan.synchronization
    if not keys.spec.is_relaxed or keys.has_threads:
        return plan
    workers = workers_on(plan.cluster, keys.workers or plan.parallelism.data)
    # Schemes differ in where the optimizer is; the prediction decides.
    return worker_plan(plan.replace(EVEN), workers, has_optimizer=False)


def step_time(point: Point) -> Seconds:
    """Step time of a predicted layout [s]."""
    assert point.measures
    return point.measures.step_time_s


def is_estimate(point: Point) -> bool:
    """Whether a layout's step time leaves out contention between its collectives."""
    return point.measures is not None and point.measures.is_estimate


def _memory(point: Point, request: Request) -> Bytes:
    """Peak memory, scaled to the plan's own GPU type where nodes differ [B]."""
    measures = point.measures
    if measures is None or not point.is_feasible:
        return inf
    return measures.memory_peak_bytes / measures.memory_capacity_bytes * request.capacity


def fits(point: Point, request: Request) -> bool:
    """Whether a layout leaves the requested memory margin."""
    return _memory(point, request) <= request.memory


def is_safe(point: Point, request: Request) -> bool:
    """Whether a layout also fits if its memory is underestimated."""
    return _memory(point, request) <= request.safe_memory


def is_launchable(point: Point, request: Request) -> bool:
    """Whether a layout is within the library that the search is restricted to."""
    return not (request.library and point.plan and unsupported(point.plan))


def merit(point: Point, request: Request) -> tuple[float, float]:
    """Sort key under the request's objective; the best is the smallest."""
    measures = point.measures
    assert measures is not None
    time, devices = measures.step_time_s, measures.devices
    match request.objective:
        case "time":
            return time, devices
        case "throughput":
            return devices / measures.samples_per_s, devices
        case "devices":
            return devices, time
        case "days" | "money" | "energy" as name:
            return spent(point)._asdict()[name], devices
