"""Predictions of the most promising splits, one by one and within a budget."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from math import inf
from typing import Any

from rehearsal.simulator.analyses.search.candidates import Candidates
from rehearsal.simulator.analyses.search.estimates import ZERO_STAGES
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.split import Split, changes
from rehearsal.simulator.analyses.search.whole_run import spent
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import ORDERS
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.simulator.prediction.step.steady import microbatches_to_run
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.prediction.sweeping.predicting import Predictions, Question
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.topologies.units import Bytes, Count, Ratio

# In passes of a micro-batch through a stage, so that machines agree on the answer:
# 3,000 to 4,000 take a second.
BUDGET: Count = 50_000
_LONGEST: Count = 10_000
_LEAST: Count = 200  # of any plan
_GATHERED = 2  # passes that a layer costs where it is gathered
_QUICK: Count = 1_500  # of a plan that is there for comparison
_MOST, _ENOUGH = 300, 6  # splits
_SHORTLIST: Ratio = 1.25  # of the best time: more is not worth a line
_ROUND = 3  # splits that are predicted side by side
NUM_VARIED = 2
_OF_VARIANTS: Ratio = 0.5  # of the budget

_Pair = tuple[Split, Point]


def fits(point: Point, request: Request) -> bool:
    """Whether a point can run in the memory that plans may use."""
    measures = point.measures
    is_small = measures is not None and measures.memory_peak_bytes <= request.memory
    return point.is_feasible and is_small


def merit(point: Point, request: Request) -> tuple[float, float]:
    """What points are ordered by, the best first."""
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


def question(plan: Plan, split: Split, engine: Engine) -> Question:
    """What asks for the prediction of a plan that is split so."""
    devices = split.nodes * plan.cluster.devices_per_node
    return Question(plan, split.settings, changes(plan, split), engine, devices)


def most_promising(  # noqa: PLR0913 - where, and how far
    request: Request,
    nodes: int,
    left_out: Counter[str],
    predictions: Predictions,
    *,
    budget: Count = BUDGET,
    show: Callable[[Ratio, Split], None] = lambda _, __: None,
) -> Iterator[_Pair]:
    """Splits that fit, as they are found.

    They are predicted in rounds of equal size, so that the answer does not depend on
    the number of cores.

    Args:
        request: what is searched for.
        nodes: of the cluster [1].
        left_out: where kinds of plans that are left out are counted.
        predictions: of the plan.
        budget: passes of micro-batches to predict [1].
        show: is told how much of the budget is spent, and what comes next.
    """
    candidates = Candidates(request, nodes, left_out)
    found: list[Point] = []
    num_priced, spent = 0, 0.0
    while num_priced < _MOST and spent < budget:
        chosen = _next_round(request, candidates, left_out, budget - spent, found)
        if not chosen:
            break
        splits = [split for _, split in chosen]
        planned = sum(work(request.plan, split) for split in splits)
        show(min(spent / budget, 1.0), splits[0])
        points = priced(request, splits, predictions, is_open=True)
        spent += planned
        for (index, split), point in zip(chosen, points, strict=True):
            num_priced += 1
            if point.measures:
                candidates.learn(index, point.measures.step_time_s)
            if point.measures and fits(point, request):
                found.append(point)
                yield split, point
            elif not point.measures or not candidates.divide_otherwise(index):
                left_out[_reason(point)] += 1
    if candidates.num_open:
        reason = _SLOWER if candidates.has_times else _IDLE
        left_out[reason] += candidates.num_open


def _next_round(
    request: Request,
    candidates: Candidates,
    left_out: Counter[str],
    budget: Count,
    found: Sequence[Point],
) -> list[tuple[int, Split]]:
    """Position and split of the next candidates; none if all that is left is slower.

    Those that may be the best come in any case, and others while the table has room, if
    they are quickly predicted.
    """
    best = min((p.measures.step_time_s for p in found if p.measures), default=inf)
    size = _ROUND if found or not candidates.has_times else 1
    chosen: list[tuple[int, Split]] = []
    slow: list[int] = []
    while len(chosen) < size and budget > 0 and (following := candidates.next()):
        index, expected = following
        split = candidates.split(index)
        needed = work(request.plan, split)
        if candidates.has_times and expected > (1 + candidates.doubt) * best:
            is_full = len(found) + len(chosen) >= _ENOUGH
            if is_full or expected > _SHORTLIST * best:
                slow.append(index)
                break
            if needed > _QUICK:
                slow.append(index)
                continue
        if needed > _LONGEST:
            left_out["have too many micro-batches and stages to predict"] += 1
            continue
        budget -= needed
        chosen.append((index, split))
    for index in slow:
        candidates.put_back(index)
    return chosen


def priced(
    request: Request,
    splits: Sequence[Split],
    predictions: Predictions,
    *,
    is_open: bool = False,
) -> list[Point]:
    """Points of a plan that is split so; for `is_open` see `Cores.each`."""
    questions = [question(request.plan, split, request.screen) for split in splits]
    found = dict(predictions.each(questions, is_open=is_open))
    return [found[place] for place in range(len(splits))]


_SLOWER = "are slower, as closed forms have it"
_IDLE = "have no closed form and no shorter bubbles, and were not tried"


def _reason(point: Point) -> str:
    """Why a split that looked well cannot be, in general terms."""
    if point.status == "out_of_memory" or point.measures:
        return "need more memory than they may use"
    key, _, problem = point.reason.partition(": ")
    return f"are refused: {key}" if problem else f"cannot run: {point.reason}"


def work(plan: Plan, split: Split) -> Count:
    """Passes of micro-batches through stages, or layers where these are gathered.

    Only those count that are run, which are few of a long step.
    """
    microbatches = microbatches_to_run(
        plan.cluster,
        split.schedule,
        split.pipeline,
        plan.batch.global_ // (split.micro * split.data),
    )
    stages = split.pipeline * split.chunks
    if split.zero == max(ZERO_STAGES):
        stages = max(stages, _GATHERED * plan.build_model().num_blocks)
    return max(microbatches * stages, _LEAST)


def variants(
    request: Request, found: list[_Pair], predictions: Predictions
) -> list[_Pair]:
    """The best splits with one other choice each, if those fit."""
    known, spent = {split for split, _ in found}, 0.0
    chosen: list[Split] = []
    for split, point in islice(found, NUM_VARIED):
        for other in _others(request, split):
            needed = work(request.plan, other)
            if other in known or spent + needed > _OF_VARIANTS * BUDGET:
                continue
            if not _may_win(request, other, split, point, found[0][1]):
                continue
            known.add(other)
            spent += needed
            chosen.append(other)
    points = priced(request, chosen, predictions)
    pairs = zip(chosen, points, strict=True)
    return [(split, point) for split, point in pairs if fits(point, request)]


def _may_win(
    request: Request, other: Split, split: Split, point: Point, best: Point
) -> bool:
    """Whether a split can be faster than the best, differs from another, and fits.

    A schedule saves the bubble at most. Memory is known long before time is.
    """
    assert point.measures
    assert best.measures
    time = point.measures.step_time_s
    if other.schedule != split.schedule:
        time -= point.measures.breakdown.bubble_s
    if time > best.measures.step_time_s:
        return False
    if other == split._replace(order=other.order):
        return True  # which needs the same memory
    try:
        job = staged(request.plan.replace(changes(request.plan, other)))
        if other.balance != split.balance and len({*map(_num_blocks, job.stages)}) == 1:
            return False
        return step_peak(job, request.memory).parts.total <= request.memory
    except RehearsalError:
        return False


def has_room(plan: Plan, changed: Mapping[str, Any], memory: Bytes) -> bool:
    """Whether a plan is valid with some changes, and needs no more than some memory."""
    try:
        return step_peak(staged(plan.replace(changed))).parts.total <= memory
    except RehearsalError:
        return False


def _num_blocks(low: LoweredStage) -> int:
    return sum(layer.role == "block" for layer in low.stage.layers)


def _may_have_near_stages(plan: Plan, split: Split) -> bool:
    """Whether it matters which ranks share a node, and the plan leaves a choice."""
    is_alone = split.nodes == 1 or plan.cluster.devices_per_node == split.tensor
    is_whole = split.context == split.expert == 1
    has_both = split.pipeline > 1 < split.data
    return has_both and is_whole and not is_alone


def _others(request: Request, split: Split) -> Iterator[Split]:
    if "sequence" not in request.kept and split.tensor > 1:
        yield split._replace(sequence=not split.sequence)
    if "order" not in request.kept and _may_have_near_stages(request.plan, split):
        yield split._replace(order=next(o for o in ORDERS if o != split.order))
    if "balance" not in request.kept and split.pipeline > 1:
        yield split._replace(balance="time" if split.balance == "layers" else "layers")
    is_free = not {"schedule", "chunks"} & request.kept
    if is_free and split.pipeline > 1:
        tried = {"1f1b", "interleaved", "gpipe"}  # the last is never better
        for name in SCHEDULES:
            if name not in tried:
                yield split._replace(schedule=name, chunks=1)
