"""The quantities that the table and the plot of a sweep can show, and the choice among them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import isclose, log
from operator import attrgetter
from typing import Any, NamedTuple

from rehearsal.simulator.analyses import point_columns as columns
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.scaling.exchange_columns import BYTES_SENT, STALENESS
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData, build_baselines
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepGrid
from rehearsal.simulator.analyses.worker_caveats import is_imbalanced
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.output.table import Column
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, are_comparable, get_run
from rehearsal.units import Ratio

TIE_TOLERANCE: Ratio = 0.01
RUN_QUANTITIES = ("goodput", "duration", "cost", "energy")
BUDGET_QUANTITIES = ("duration_budget", "cost_budget")
SPEEDS = ("step time", "throughput", "duration", "speedup", "efficiency")
"""The names of the quantities that say how a job scales."""
AMOUNTS = frozenset({"peak memory", "mean staleness", "network traffic per node and step"})
"""The names of the quantities that are no measure of speed."""
_MIN_GAIN = log(1.05)
_MIN_SHARE_OF_SPREAD: Ratio = 0.8


class Quantity(NamedTuple):
    """A figure of each point of a sweep.

    Fields:
        name: What a sentence calls it.
        best: `lowest` or `highest`.
        get_interval: Returns the 90 % prediction interval of a point's value.
        is_total: Whether jobs of different sizes compete in it, as they do in cost.
        needs_balance: Whether a point has no value if a few of its workers take most steps.
    """

    name: str
    column: Column[Any]
    best: str = "lowest"
    get_interval: Callable[[Any], Sequence[Any] | None] = lambda _: None
    is_total: bool = False
    needs_balance: bool = False

    @property
    def label(self) -> str:
        """The name for a title or an axis. The cells of a throughput need its unit there."""
        return str(self.column.heading) if self.name == "throughput" else self.name

    @property
    def key(self) -> str:
        """Its name in a result's rows."""
        return self.column.key or self.name

    def name_amount(self, value: float | None) -> str:
        """Format a value with what it measures, such as `step time 2.50 s` or `900 tokens/s`."""
        figure = self.name_figure(value)
        return f"{self.name} {figure}" if self.label == self.name else figure

    def name_figure(self, value: float | None) -> str:
        """Format a value for a sentence, with the unit that a cell leaves to its heading."""
        text = self.column.format(value)
        return text if self.label == self.name else f"{text} {self.label}"

    def get(self, point: Any) -> float | None:
        """Return the value of a point that can run."""
        if self.needs_balance and is_imbalanced(point):
            return None
        return self.column.get(point) if point is not None and point.is_feasible else None

    def for_ranking(self, points: Iterable[Any]) -> Quantity:
        """Return the quantity in which imbalanced points cannot win, unless all of them are."""
        has_balanced = any(point.is_feasible and not is_imbalanced(point) for point in points)
        return self._replace(needs_balance=has_balanced)

    def rank(self, point: Any) -> float:
        """Return a sort key that puts the best value first."""
        value = self.get(point) or 0.0
        return value if self.best == "lowest" else -value

    def measure_spread(self, points: Iterable[Any]) -> float:
        """Return the log of the ratio of the highest to the lowest positive value."""
        values = [value for value in map(self.get, points) if value]
        return log(max(values) / min(values)) if values else 0.0


THROUGHPUT = Quantity("throughput", columns.metric_column("throughput"), "highest")
"""Tokens or else samples per second, for ranking rows whatever the table shows."""


def list_quantities(
    scalings: Sequence[ScalingData], baselines: Baselines | None = None, *, has_tokens: bool = True
) -> dict[str, Quantity]:
    """Return what `show` can name, for the points of some sweeps."""
    ratios = baselines or build_baselines(scalings)
    metrics = [point.measures for s in scalings for point in s.points if point.measures]
    # Throughput has one unit for all points, so it counts tokens only if every model has them.
    has_tokens = has_tokens and all(measures.tokens_per_s for measures in metrics)
    rate = columns.TOKENS_PER_S if has_tokens else columns.SAMPLES_PER_S

    def get_rate_interval(point: Any) -> tuple[float, float]:
        # The work per step is fixed, so the longest step time gives the lowest rate.
        work = rate.get(point) * point.measures.step_time_s
        low, high = point.measures.interval_s
        return work / high, work / low

    def declare_ratio(name: str, spec: str, *, per_gpu: bool) -> Quantity:
        column = Column(None, name, partial(ratios.get_ratio, per_gpu=per_gpu), spec.format)
        return Quantity(name, column, "highest", partial(ratios.estimate_range, per_gpu=per_gpu))

    step_interval = attrgetter("measures.interval_s")
    return {
        "step_time": Quantity("step time", columns.STEP_TIME, "lowest", step_interval),
        "throughput": Quantity("throughput", rate, "highest", get_rate_interval),
        "speedup": declare_ratio("speedup", "{:.2f}", per_gpu=False),
        "efficiency": declare_ratio("efficiency", "{:.0%}", per_gpu=True),
        "mfu": Quantity("MFU", columns.MFU, "highest"),
        "communication": Quantity("exposed communication", columns.COMMUNICATION_SHARE),
        "traffic": Quantity("network traffic per node and step", BYTES_SENT),
        "staleness": Quantity("mean staleness", STALENESS),
        "memory": Quantity("peak memory", columns.MEMORY),
        "goodput": Quantity("goodput", columns.GOODPUT, "highest"),
        "duration": Quantity(
            "duration", columns.DURATION, get_interval=columns.DURATION_INTERVAL.get
        ),
        "cost": Quantity(
            "cost", columns.COST, get_interval=columns.get_cost_interval, is_total=True
        ),
        "duration_budget": Quantity(
            "duration budget", columns.DURATION_BUDGET, get_interval=columns.DURATION_INTERVAL.get
        ),
        "cost_budget": Quantity(
            "cost budget",
            columns.COST_BUDGET,
            get_interval=columns.get_cost_interval,
            is_total=True,
        ),
        "energy": Quantity("energy", columns.ENERGY, is_total=True),
    }


def check_quantity(show: str | None, allowed: Iterable[str], *, has_run: bool = True) -> None:
    """Raise `PlanError` unless `show` is unset or names a quantity that the sweep will have."""
    if show is not None and show not in allowed:
        issue = PlanIssue("show", f"unknown quantity {show!r}", f"allowed: {', '.join(allowed)}")
    elif show in (*RUN_QUANTITIES, *BUDGET_QUANTITIES) and not has_run:
        issue = PlanIssue("show", f"{show} needs the length of the run", "set run.tokens")
    else:
        return
    raise PlanError([issue], "the request")


def choose_quantity(
    scalings: Sequence[ScalingData], grid: SweepGrid, quantities: dict[str, Quantity]
) -> str:
    """Return the quantity that the swept keys change, and that is comparable between points."""
    points = [point for point in grid.points.values() if point.is_feasible]
    spreads = {
        name: quantities[name].measure_spread(points) for name in ("memory", *RUN_QUANTITIES)
    }
    run_keys = [key for key in scalings[0].changed_keys if key.startswith("run.")]
    if not are_comparable(points, on_any_size=True):
        return "efficiency" if _share_a_baseline(grid) else "mfu"
    if grid.layout_axis and grid.size_axis and not run_keys:
        return "throughput"  # whose ideal is one straight line, in strong and in weak scaling
    has_prices = any(key.endswith("].price") for key in scalings[0].changed_keys)
    if (has_prices or any(key.startswith("run.price") for key in run_keys)) and spreads["cost"]:
        return "cost"
    if run_keys and (widest := max(spreads[name] for name in RUN_QUANTITIES)):
        # A change of goodput also changes the others, by about as much.
        return next(n for n in RUN_QUANTITIES if spreads[n] >= _MIN_SHARE_OF_SPREAD * widest)
    if quantities["throughput"].measure_spread(points) < TIE_TOLERANCE:
        if spreads["memory"] > TIE_TOLERANCE:
            return "memory"
        if len({*map(STALENESS.format_cell, points)}) > 1:
            return "staleness"
    size_axes = [grid.size_axis] if grid.size_axis and scalings[0].is_weak else []
    groups = ([grid.points[each] for each in group] for group in grid.group(size_axes).values())
    has_equal_work = all(map(do_equal_work, groups))
    # A curve that runs out of memory asks how much fits, unless it makes the same work faster.
    is_oom = any(point.status == "out_of_memory" for point in grid.points.values())
    gain = quantities["throughput"].measure_spread(points)
    is_flat = len(grid.axes) == 1 < len(points) and gain < _MIN_GAIN
    if is_oom and grid.numeric_axis is not grid.size_axis and (is_flat or not has_equal_work):
        return "memory"
    if not has_equal_work:
        return "throughput"
    # Weak scaling for a number of steps would train on more tokens at each size.
    is_same_run = not (size_axes and scalings[0].plan.run and scalings[0].plan.run.steps)
    has_durations = all(run and run.duration_s for run in map(get_run, points))
    return "duration" if points and has_durations and is_same_run else "step_time"


def _share_a_baseline(grid: SweepGrid) -> bool:
    """Return whether the size is swept, and every curve starts at the smallest."""
    smallest = next(iter(grid.group([grid.size_axis]).values())) if grid.size_axis else []
    return bool(smallest) and all(grid.points[position].is_feasible for position in smallest)


def do_equal_work(points: Iterable[SweepPoint]) -> bool:
    """Return whether the steps of all points train on equally many tokens or samples."""
    work = [p.measures.throughput * p.measures.step_time_s for p in points if p.measures]
    return not work or isclose(min(work), max(work), rel_tol=TIE_TOLERANCE / 10)
