"""The layouts that a search found, which its report and plot present."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import le
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.limits import SHARE_OF_BEST
from rehearsal.simulator.analyses.scaling.quantities import list_quantities
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepGrid
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.analyses.scaling.thresholds.conditions import bind_limits, list_limits
from rehearsal.simulator.analyses.scaling.thresholds.record import (
    CurveScan,
    Threshold,
    list_thresholds,
)
from rehearsal.simulator.analyses.search.layout_optimizer import NUM_ALTERNATIVES
from rehearsal.simulator.analyses.search.parallel_layout import (
    LAYOUT_KEYS,
    Layout,
    first_of_each_family,
    get_layout,
    get_resolved_point_plan,
    layout_overrides,
)
from rehearsal.simulator.analyses.search.prune_reasons import has_memory_pruning
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.restrictions import Restriction
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.libraries.registry import find_backend
from rehearsal.simulator.planning.variants import BATCH_KEY
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.option_changes import list_option_changes
from rehearsal.simulator.prediction.sweeping.points import SweepPoint


class Curves(NamedTuple):
    """The best layouts along a numeric key, as plain data that can be pickled.

    Fields:
        show: The name of the plotted quantity.
        fastest: The layout of whose throughput the limit on it is a share, if it is one.
    """

    subject: str
    grid: SweepGrid
    show: str
    has_tokens: bool
    remarks: Sequence[str]
    limits: Mapping[str, float]
    scans: Sequence[CurveScan] = ()
    fastest: SweepPoint | None = None

    def build_view(self) -> SweepView:
        """Return the curves as a sweep shows them."""
        quantities = list_quantities([], has_tokens=self.has_tokens)
        values = dict(self.limits)
        if self.fastest and self.fastest.measures:
            values[SHARE_OF_BEST] = values.pop("throughput") / self.fastest.measures.throughput
        limits = bind_limits(list_limits(values, quantities), [self.fastest])
        quantity = quantities[self.show]
        return SweepView(self.subject, self.grid, quantity, self.remarks, limits, self.scans)


class Obstacle(NamedTuple):
    """Why a search has no layout, and a change with which it has one.

    Fields:
        cause: The `reason` in a few words, such as `memory` or `batch does not divide`.
        figures: The numbers in `reason`.
        point: The best layout with the remedy, if one was found.
        change: The plan keys of the remedy.
        relaxation: Names a remedy that changes the request, such as `--margin 0` or `4 nodes`.
        option: What a search needs for the remedy, besides `change`.
        keeps_job: Whether `change` leaves the training and the cluster as they are.
    """

    cause: str
    reason: str
    figures: Mapping[str, float] = {}
    point: SweepPoint | None = None
    change: Mapping[str, Any] = {}
    relaxation: str = ""
    option: str = ""
    keeps_job: bool = False

    @property
    def flags(self) -> Mapping[str, Any]:
        """The remedy as overrides, if it keeps the training and the cluster."""
        return self.change if self.keeps_job else {}

    @property
    def remedy(self) -> str:
        """The remedy in words; empty if there is none."""
        return self.relaxation or format_settings(self.change)

    @property
    def is_about_memory(self) -> bool:
        """Whether a layout would run on a GPU with more memory."""
        return self.cause in {"memory", "near OOM"}

    @property
    def changes_training(self) -> bool:
        """Whether the model learns something else with the remedy."""
        return bool(self.change) and not (self.keeps_job or self.relaxation)


class FastestType(NamedTuple):
    """The best layout on the nodes of a mixed cluster's fastest GPU type.

    Fields:
        point: None if no layout fits safely.
        overrides: Those that turn the user's plan into that job.
    """

    device: str
    num_gpus: int
    point: SweepPoint | None
    overrides: Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class SearchData:
    """The content of a `Search`, which documents the fields and adds the output formats."""

    request: SearchRequest
    ranked: tuple[SweepPoint, ...]
    own: SweepPoint
    num_priced: int
    left_out: Mapping[str, int]
    risky: tuple[SweepPoint, ...] = ()
    is_interrupted: bool = False
    is_complete: bool = True
    closest: SweepPoint | None = None
    restrictions: tuple[Restriction, ...] = ()
    shows_energy: bool = False
    obstacles: tuple[Obstacle, ...] = ()
    fastest: tuple[SweepPoint, ...] = ()
    curves: Curves | None = None
    fastest_type: FastestType | None = None

    @property
    def obstacle(self) -> Obstacle | None:
        """If nothing fits, its `cause` and `reason`, and the first `remedy`."""
        return next(iter(self.obstacles), None)

    @property
    def thresholds(self) -> tuple[Threshold, ...]:
        """The node counts at which it meets the limits, starts to fit or stops scaling."""
        return list_thresholds(self.curves.scans if self.curves else ())

    @property
    def to_try(self) -> tuple[SweepPoint, ...]:
        """The best layout and up to two alternatives with other parallel sizes or FSDP use.

        Prediction errors can swap the order, so it pays to time all three.
        """
        layouts = [*map(Layout.from_point, self.ranked)]
        alternatives = first_of_each_family(layouts)[:NUM_ALTERNATIVES]
        return tuple(self.ranked[layouts.index(layout)] for layout in alternatives)

    @property
    def options(self) -> tuple[str, ...]:
        """What to set in the plan's tool to get the best layout; empty if no tool can run it."""
        return list_tool_options(self, self.ranked[0]) if self.ranked else ()

    @property
    def front(self) -> tuple[SweepPoint, ...]:
        """Ranked layouts that are Pareto-optimal in step time, memory and GPUs."""
        metrics = (point.measures for point in self.ranked if point.measures)
        costs = [(row.step_time_s, row.memory_peak_bytes, row.devices) for row in metrics]
        return tuple(
            point
            for point, point_costs in zip(self.ranked, costs, strict=True)
            if is_pareto_optimal(point_costs, costs)
        )

    @property
    def points(self) -> tuple[SweepPoint, ...]:
        """The ranked layouts, followed by the user's own layout if it is not among them."""
        is_ranked = any(point is self.own for point in self.ranked)
        return self.ranked if is_ranked else (*self.ranked, self.own)

    def list_overrides(self, point: SweepPoint) -> dict[str, Any]:
        """Return the overrides that give the user's plan a point's layout; None unsets one."""
        plan = self.request.plan
        layout = Layout.from_point(point)
        overrides = layout_overrides(plan, layout) if point.plan else dict(point.settings)
        if not plan.synchronization.spec.has_independent_workers:  # else it may exceed a worker
            overrides[LAYOUT_KEYS["shard"]] = layout.shard
        if point.plan and point.plan.batch.global_ != plan.batch.global_:
            overrides[BATCH_KEY] = point.plan.batch.global_
        needed = {k: v for k, v in overrides.items() if v is not None or plan.is_written(k)}
        return {**self.request.changes, **needed}


def list_tool_options(search: SearchData, point: SweepPoint) -> tuple[str, ...]:
    """Return the options that turn the user's job into a layout; empty if no tool can run it."""
    plan = search.request.plan
    backend = find_backend(plan.training.library, plan.training.tool)
    if not (backend and point.plan) or check_library_support(point.plan):
        return ()
    old, new = get_layout(plan).settings, get_layout(point.plan).settings
    keys = [key for key in new if new[key] != old[key]]
    keys += dict(Layout.from_point(point).savers)
    return list_option_changes(search.request.resolved, get_resolved_point_plan(point), keys)


def get_rank(search: SearchData, point: SweepPoint) -> int | None:
    """Return a layout's place in the ranking, from 1; None if it is not ranked."""
    return next((rank for rank, other in enumerate(search.ranked, 1) if other is point), None)


def get_shown_layout(search: SearchData) -> SweepPoint | None:
    """Return the best layout or, if all exceed the limits, the closest; None if none fits."""
    return search.ranked[0] if search.ranked else search.closest


def is_short_of_memory(search: SearchData) -> bool:
    """Return whether a search ruled out any layout for its memory."""
    return bool(search.risky) or has_memory_pruning(search.left_out)


def is_pareto_optimal(costs: tuple[float, ...], rivals: Iterable[tuple[float, ...]]) -> bool:
    """Return whether no rival is lower in one cost and at least as low in all others."""
    return not any(other != costs and all(map(le, other, costs)) for other in rivals)
