"""What sliders show: a prediction for each combination of a few values of some keys."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from math import prod
from typing import Any

from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.output.page.moves import (
    FOLLOWING,
    OF_THE_DEVICE,
    RENTED,
    links_of,
    value_of,
)
from rehearsal.simulator.output.reporting.columns import rate
from rehearsal.simulator.output.reporting.terms import cluster_noun
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.cost import run_cost
from rehearsal.simulator.prediction.sweeping.measuring import Method
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.prediction.sweeping.predicting import Question
from rehearsal.topologies.units import dollars, format_duration, format_memory, format_quantity

_LEAST = 2  # values, below which there is nothing to slide


@dataclass(frozen=True, slots=True)
class Slider:
    """A key and the values that it can be slid to, of which one is the plan's.

    Fields:
        key: by its dotted name.
        values: in order.
    """

    key: str
    values: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class Grid:
    """Sliders, and what stands beside them at each combination, the last key fastest.

    Fields:
        sliders: at least one, unless nothing can be varied.
        start: position of each under the plan as it is.
        names: of the figures.
        cells: the figures as text, and a remark.
    """

    sliders: tuple[Slider, ...]
    start: tuple[int, ...]
    names: tuple[str, ...]
    cells: tuple[tuple[str, ...], ...]


def sliders(plan: Plan, most: int) -> tuple[Slider, ...]:
    """Keys to vary, the first ones first, as long as there are few combinations.

    Args:
        plan: as it is.
        most: combinations.
    """
    chosen: list[Slider] = []
    for key, values in _ranges(plan):
        size = len(values) * prod(len(slider.values) for slider in chosen)
        if len(values) >= _LEAST and size <= most:
            chosen.append(Slider(key, values))
    return tuple(chosen)


def _ranges(plan: Plan) -> Iterator[tuple[str, tuple[Any, ...]]]:
    cluster, mesh = plan.cluster, plan.parallelism
    yield "cluster.nodes", _around(cluster.nodes)
    if value_of(plan, "cluster.device") in RENTED:
        yield "cluster.device", RENTED
    yield "cluster.network.link", links_of(plan)
    if plan.world_size > 1 and plan.build_model().can_split_tensors:
        yield "parallelism.tensor", _around(mesh.tensor)
    if plan.batch.global_ > 1:
        yield "batch.micro", _around(plan.batch.micro)


def _around(value: int) -> tuple[int, ...]:
    """A number with its half, if that is whole, twice and four times it."""
    return (*([value // 2] if value % 2 == 0 else []), value, 2 * value, 4 * value)


def questions(plan: Plan, chosen: Sequence[Slider], method: Method) -> list[Question]:
    """Predictions to ask for, the last slider fastest."""
    keys = [slider.key for slider in chosen]
    asked = []
    for values in product(*(slider.values for slider in chosen)):
        settings = dict(zip(keys, values, strict=True))
        changes = {k: v for k, v in settings.items() if v != value_of(plan, k)}
        if changes:
            changes |= FOLLOWING
        if "cluster.device" in changes:
            changes |= OF_THE_DEVICE
        asked.append(Question(plan, settings, changes, method, None))
    return asked


def grid(plan: Plan, chosen: tuple[Slider, ...], points: Sequence[Point]) -> Grid:
    """Sliders with what was predicted for them, in the order of `questions`."""
    names = ["step time", "throughput", f"peak memory per {cluster_noun(plan.cluster)}"]
    if plan.run:
        names += ["full run", "cost"]
    return Grid(
        sliders=chosen,
        start=tuple(s.values.index(value_of(plan, s.key)) for s in chosen),
        names=tuple(names),
        cells=tuple(_cell(point, len(names)) for point in points),
    )


def _cell(point: Point, count: int) -> tuple[str, ...]:
    """Figures of a point, and what is to be said of it."""
    measures, plan = point.measures, point.plan
    if measures is None or plan is None:
        return (*["–"] * count, f"cannot run: {point.reason}")
    remark = "" if point.is_feasible else "out of memory (OOM)"
    figures = [
        format_quantity(measures.step_time_s, "s"),
        f"{rate(measures.samples_per_s)} samples/s",
        format_memory(measures.memory_peak_bytes),
    ]
    if plan.run:
        try:
            cost = run_cost(plan, measures.step_time_s)
        except Infeasible as error:
            return (*figures, "–", "–", str(error))
        money = "unknown" if cost.money is None else dollars(cost.money)
        figures += [format_duration(cost.time_s), money]
    return (*figures, remark)
