"""`search(plan) -> Search`: which split of a plan is best.

Closed forms price all splits. Predicted one by one are those that may be the best, as
far as the closed forms were wrong about others, and a few more to compare them with.
Events decide; on a graph, where they take long, the longest path goes before.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from rehearsal.simulator.analyses.search.findings import Search
from rehearsal.simulator.analyses.search.first_change import first_change
from rehearsal.simulator.analyses.search.pricing import (
    BUDGET,
    fits,
    merit,
    most_promising,
    question,
    variants,
    work,
)
from rehearsal.simulator.analyses.search.relaxing import relaxations
from rehearsal.simulator.analyses.search.request import Objective, Request, make_request
from rehearsal.simulator.analyses.search.split import Split, split_of
from rehearsal.simulator.analyses.search.whole_run import is_within, nearest
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.python_values import builtin
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.sweeping.cores import Cores
from rehearsal.simulator.prediction.sweeping.points import Point, described
from rehearsal.simulator.prediction.sweeping.predicting import Predictions, Question
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.units import Ratio

MARGIN: Ratio = 0.05
_SCREENED = 80  # percent of the work
_NUM_FINALISTS = 10
_OF_EVENTS: Ratio = 0.5  # of the budget
_PER_MESH = 2  # splits of one mesh among them


def search(  # noqa: PLR0913 - a plan, what is wanted, and where
    plan: Plan,
    objective: Objective = "time",
    *,
    nodes: Sequence[int] | None = None,
    keep: Sequence[str] = (),
    margin: Ratio = MARGIN,
    within: Mapping[str, float | str] | None = None,
    on: str | None = None,
    fresh: bool = False,
) -> Search:
    """The best ways to split `plan` over its devices, or over other numbers of nodes.

    What a step computes stays the same: model, batch, number formats, optimizer.

    Args:
        plan: where all values come from that are not searched.
        objective: `time` for the fastest step, `throughput` for most samples a second
            and device, `devices` for the fewest devices that suffice; `days`, `money`
            or `energy` for the run that takes least of it.
        nodes: numbers of nodes to try; the plan's own if left out [1].
        keep: dotted keys that stay as the plan has them, such as `parallelism.zero`.
        margin: part of a device's memory that stays free [1].
        within: what a whole run may take at most, such as
            `{"days": 30, "money": 250000, "energy": "500 MWh"}`.
        on, fresh: as for `scale`.

    Raises:
        NoCluster: nobody answers at `on`.
        PlanError: a request that means nothing, or a plan without comparable steps.

    >>> search(plan, keep=["parallelism.zero"]).best  # doctest: +SKIP
    """
    plan = with_micro_batches(plan)
    nodes, keep, margin, within = builtin((nodes, keep, margin, within))
    request = make_request(plan, objective, nodes, keep, margin, within)
    own_split = split_of(plan)
    left_out: Counter[str] = Counter()
    found: list[tuple[Split, Point]] = []
    finalists: list[Point] = []
    too_much: list[Point] = []
    is_interrupted = False
    with Progress("searching, percent", 100) as progress, Cores(on) as cores:
        predictions = Predictions(plan, cores, is_fresh=fresh)
        asked = Question(
            plan, own_split.settings, {}, "event", plan.cluster.num_devices
        )
        ((_, own),) = predictions.each([asked], is_open=True)
        try:
            for pair in _promising(request, left_out, predictions, progress, too_much):
                found.append(pair)  # noqa: PERF402 - kept when it is interrupted
            found.sort(key=lambda pair: merit(pair[1], request))
            progress.show(_SCREENED, "other schedules and stages of ZeRO")
            found += variants(request, found, predictions)
            found.sort(key=lambda pair: merit(pair[1], request))
            progress.show(100 - _NUM_FINALISTS, "with events")
            best = _finalists(found, own_split)
            if request.screen == "event":
                finalists += [point for _, point in best]
            else:
                chosen = [question(plan, split, "event") for split, _ in best]
                for _, point in predictions.each(chosen):
                    finalists.append(point)
                    done = 100 - _NUM_FINALISTS + len(finalists)
                    progress.show(done, "with events")
        except KeyboardInterrupt:
            is_interrupted = True
        if own_split.nodes in request.nodes:
            finalists.append(own)
        ranked = [
            point
            for point in finalists
            if fits(point, request) and is_within(point, request.limits)
        ]
        ranked.sort(key=lambda point: (*merit(point, request), repr(point.settings)))
        gain = None
        if ranked and ranked[0] is not own and own.measures and not is_interrupted:
            gain = first_change(request, own, ranked[0], predictions)
        is_empty = not ranked and not is_interrupted
        is_over = is_empty and bool(too_much)
        relaxed = (
            tuple(relaxations(request, predictions)) if is_empty and not is_over else ()
        )
    return Search(
        request=request,
        ranked=tuple(ranked),
        own=own,
        num_priced=len(found),
        left_out=dict(left_out),
        relaxations=relaxed,
        first_change=gain,
        is_interrupted=is_interrupted,
        nearest=nearest(too_much, request.limits) if is_over else "",
    )


def _promising(
    request: Request,
    left_out: Counter[str],
    predictions: Predictions,
    progress: Progress,
    too_much: list[Point],
) -> Iterator[tuple[Split, Point]]:
    """The most promising splits of every number of nodes, which share the budget.

    Those whose run takes more than it may are added to `too_much` instead.
    """
    share = 1 / len(request.nodes)
    for number, nodes in enumerate(request.nodes):

        def show(spent: Ratio, split: Split, done: int = number) -> None:
            percent = int(_SCREENED * share * (done + spent))
            progress.show(percent, described(split.settings))

        is_enough = False
        for pair in most_promising(
            request, nodes, left_out, predictions, budget=share * BUDGET, show=show
        ):
            if not is_within(pair[1], request.limits):
                left_out["have a run that takes more than it may"] += 1
                too_much.append(pair[1])
                continue
            is_enough = request.objective == "devices"
            yield pair
        more = len(request.nodes) - number - 1
        if is_enough and more:
            left_out["numbers of nodes are more than needed"] += more
            return


def _finalists(
    found: list[tuple[Split, Point]], own: Split
) -> list[tuple[Split, Point]]:
    """The best splits, few of any one mesh, without the plan's own."""
    meshes: Counter[tuple[int, ...]] = Counter()
    chosen: list[tuple[Split, Point]] = []
    spent = 0.0
    for split, point in found:
        meshes[split.mesh] += 1
        if split == own or meshes[split.mesh] > _PER_MESH:
            continue
        assert point.plan
        spent += work(point.plan, split)
        if len(chosen) == _NUM_FINALISTS or (chosen and spent > _OF_EVENTS * BUDGET):
            break
        chosen.append((split, point))
    return chosen
