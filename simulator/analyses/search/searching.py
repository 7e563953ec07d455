"""`search(plan) -> Search`: the best parallel layout of a job.

`space` enumerates layouts, `candidates` orders them by their `estimates`, and
`optimizer` has the event engine predict those that may be the best.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from math import inf

from rehearsal.simulator.analyses.search.evaluation import (
    Evaluator,
    fits,
    is_estimate,
    is_launchable,
    is_safe,
    merit,
)
from rehearsal.simulator.analyses.search.findings import Search
from rehearsal.simulator.analyses.search.first_change import first_change
from rehearsal.simulator.analyses.search.job import Job
from rehearsal.simulator.analyses.search.layout import KEYS, Layout, layout_of
from rehearsal.simulator.analyses.search.optimizer import MAX_WORK, Limit, Optimizer, Outcome
from rehearsal.simulator.analyses.search.relaxing import relaxations
from rehearsal.simulator.analyses.search.request import Objective, Request, make_request
from rehearsal.simulator.analyses.search.whole_run import is_within, nearest
from rehearsal.simulator.analyses.search.wording import degrees
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.python_values import builtin
from rehearsal.simulator.planning.text.reading import read_mapping
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.effort import check_search_effort
from rehearsal.simulator.prediction.sweeping.cores import Cores
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.prediction.sweeping.predicting import Predictions, Question
from rehearsal.simulator.process.collector import collector_paused
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.units import Ratio, Seconds

MARGIN: Ratio = 0.05
_MAX_ROWS = 10
_PER_FAMILY = 2  # rows
_MAX_RISKY = 3


def search(  # noqa: PLR0913 - a job and its options
    plan: Plan | Job | str | os.PathLike[str],
    objective: Objective = "time",
    *,
    nodes: Sequence[int] | None = None,
    keep: Sequence[str] = (),
    margin: Ratio = MARGIN,
    within: Mapping[str, float | str] | None = None,
    budget: Seconds | None = None,
    any_library: bool = False,
    on: str | None = None,
    fresh: bool = False,
) -> Search:
    """Find the best parallel layouts for a plan's model, batch and cluster.

    What a step computes does not change: the model, global batch, precision, optimizer
    and synchronization scheme stay as they are.

    Args:
        plan: a plan, or the path of a plan file, which needs no valid layout.
        objective: `time` (fastest step), `throughput` (most samples per second per
            GPU), `devices` (fewest GPUs), or the run with the least `days`, `money` or
            `energy`.
        nodes: node counts to try; default: the plan's [1].
        keep: dotted keys that keep the plan's value, such as `parallelism.zero`.
        margin: fraction of GPU memory to leave free. The best layout is never close to
            OOM, whatever the margin [1].
        within: limits on the whole run, such as
            `{"days": 30, "money": 250000, "energy": "500 MWh"}`.
        budget: wall-clock time after which the best layout so far is returned [s].
        any_library: also consider layouts that `training.library` cannot launch.
        on, fresh: as for `scale`.

    Raises:
        NoCluster: no scheduler answers at `on`.
        PlanError: an invalid argument or plan.

    >>> search(plan, keep=["parallelism.zero"]).best  # doctest: +SKIP
    """
    began = time.monotonic()
    nodes, keep, margin, within, budget = builtin((nodes, keep, margin, within, budget))
    job = as_job(plan, keep)
    check_search_effort(job.plan)
    request = make_request(
        job.plan if job.problem else with_micro_batches(job.plan),
        objective,
        nodes=nodes,
        keep=keep,
        margin=margin,
        within=within,
        budget=budget,
        any_library=any_library,
    )
    deadline = began + (budget or inf)
    with Cores(on) as cores:
        predictions = Predictions(request.plan, cores, is_fresh=fresh)
        own = _own(request, job.problem, predictions)
        outcome, is_interrupted = Outcome(), True
        with suppress(KeyboardInterrupt):
            _optimize(request, predictions, outcome, deadline)
            is_interrupted = False
        if own.measures and request.plan.cluster.nodes in request.nodes:
            layout = layout_of(request.plan)
            others = {k: point for k, point in outcome.points.items() if k != layout}
            outcome.points = {layout: own, **others}  # first, so that it wins ties
        if not is_interrupted:
            try:
                _simulate_best(request, predictions, outcome, deadline)
            except KeyboardInterrupt:
                is_interrupted = True
        ranked, risky, too_costly = _ranking(request, outcome, own)
        is_complete = outcome.is_complete and not is_interrupted
        gain = None
        relaxed: tuple[str, ...] = ()
        if ranked and own.measures and is_complete and time.monotonic() < deadline:
            gain = first_change(request, own, ranked[0], predictions)
        if not ranked and not too_costly and is_complete:
            relaxed = tuple(relaxations(request, predictions, deadline))
    return Search(
        request=request,
        ranked=tuple(ranked),
        risky=tuple(risky),
        own=own,
        num_priced=len(outcome.points),
        left_out=dict(+outcome.pruned),
        relaxations=relaxed,
        first_change=gain,
        is_interrupted=is_interrupted,
        is_complete=is_complete,
        nearest=nearest(too_costly, request.limits) if too_costly and not ranked else "",
    )


def as_job(plan: Plan | Job | str | os.PathLike[str], keep: Sequence[str]) -> Job:
    """The job of any input that `search` accepts."""
    if isinstance(plan, Job):
        return plan
    if isinstance(plan, Plan):
        return Job(plan)
    return Job.from_text(*read_mapping(plan), plan, [], keep)


def _own(request: Request, problem: str, predictions: Predictions) -> Point:
    """The prediction of the plan as it was given."""
    plan = request.plan
    devices = plan.cluster.num_devices
    if problem:
        settings = dict.fromkeys(KEYS.values()) | {KEYS["nodes"]: plan.cluster.nodes}
        return Point(
            settings=settings, devices=devices, plan=None, status="invalid", reason=problem
        )
    asked = Question(plan, layout_of(plan).settings, {}, "event", devices)
    ((_, own),) = predictions.each([asked])
    return own


def _optimize(
    request: Request, predictions: Predictions, outcome: Outcome, deadline: Seconds
) -> None:
    """Search each node count in turn; they share the time that is left."""
    with Progress("searching, node counts", len(request.nodes)) as progress:
        for done, nodes in enumerate(request.nodes):

            def show(layout: Layout, done: int = done) -> None:
                predicted = f"{len(outcome.points)} layouts predicted"
                progress.show(done, f"{predicted}, now {degrees(layout)}")

            now, left = time.monotonic(), len(request.nodes) - done
            found = _allowed(request, outcome.points.values())
            if found and request.objective == "devices":
                outcome.pruned["node counts larger than needed"] += left
                return
            if found and now > deadline:
                outcome.pruned["node counts not searched"] += left
                outcome.is_complete = False
                return
            limit = Limit(now + (deadline - now) / left, inf if request.budget else MAX_WORK)
            with collector_paused():
                evaluator = Evaluator(request, predictions)
                Optimizer(request, nodes, evaluator, outcome).run(limit, show)


def _simulate_best(
    request: Request, predictions: Predictions, outcome: Outcome, deadline: Seconds
) -> None:
    """Simulate estimated layouts in full, the best first, until the best is exact."""
    evaluator = Evaluator(request, predictions)
    while time.monotonic() < deadline:
        allowed = _allowed(request, outcome.points.values())
        usable = (point for point in allowed if is_launchable(point, request))
        best = min(usable, key=lambda point: merit(point, request), default=None)
        if best is None or not is_estimate(best):
            return
        layout = next(key for key, point in outcome.points.items() if point is best)
        outcome.points[layout] = point = evaluator.simulate(layout)
        if not point.measures:
            del outcome.points[layout]
            outcome.pruned[f"cannot run: {point.reason}"] += 1


def _allowed(request: Request, points: Iterable[Point]) -> list[Point]:
    return [p for p in points if is_safe(p, request) and is_within(p, request.limits)]


def _ranking(
    request: Request, outcome: Outcome, own: Point
) -> tuple[list[Point], list[Point], list[Point]]:
    """The best layouts, better ones close to OOM, and those beyond the run's limits."""
    usable = {
        layout: point
        for layout, point in outcome.points.items()
        if fits(point, request) and is_launchable(point, request)
    }

    def order(point: Point) -> tuple[float, ...]:
        assert point.measures
        return *merit(point, request), point.measures.memory_peak_bytes

    ranked: list[Point] = []
    risky: list[Point] = []
    too_costly: list[Point] = []
    families: Counter[tuple[int, ...]] = Counter()
    for layout, point in sorted(usable.items(), key=lambda pair: order(pair[1])):
        if not is_within(point, request.limits):
            outcome.pruned["over the limits of the run"] += 1
            too_costly.append(point)
        elif not is_safe(point, request):
            risky += [] if ranked else [point]
        elif families[layout.family] < _PER_FAMILY or point is own:
            families[layout.family] += 1
            ranked.append(point)
    rows = [point for i, point in enumerate(ranked) if i < _MAX_ROWS or point is own]
    return rows, risky[:_MAX_RISKY], too_costly
