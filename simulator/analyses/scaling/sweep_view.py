"""What the text, the HTML and the plot of a sweep share: its grid, quantity and title."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.point_columns import BUDGET_MARGIN, COST, DURATION
from rehearsal.simulator.analyses.scaling.answers.best_row import find_best
from rehearsal.simulator.analyses.scaling.answers.layouts import compare_layouts
from rehearsal.simulator.analyses.scaling.answers.plans import (
    choose_plan,
    list_missed_limits,
    name_missed_limits,
    select_within_limits,
)
from rehearsal.simulator.analyses.scaling.answers.question import (
    answer_question,
    explain_failure,
)
from rehearsal.simulator.analyses.scaling.curve_limits import list_limit_columns
from rehearsal.simulator.analyses.scaling.grid_table import build_grid_table, build_label_table
from rehearsal.simulator.analyses.scaling.quantities import SPEEDS, Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import Limit, bind_limits
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table, all_are

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def _get_status(point: Any) -> str:
    status = str(point.status)
    return {"completed": "", "out_of_memory": "OOM"}.get(status, status.replace("_", " "))


STATUS = Column(None, "status", _get_status, is_redundant=all_are(""), is_text=True)
_RUN_HEADINGS = {column.heading for column in (DURATION, COST, BUDGET_MARGIN)}


class SweepView(NamedTuple):
    """A sweep of training plans or of collectives, as a reader sees it.

    Fields:
        subject: The names of the base plans.
        remarks: What the title adds in parentheses, such as `weak scaling`.
        baselines: Those of a sweep of training plans.
    """

    subject: str
    grid: SweepGrid
    quantity: Quantity
    remarks: Sequence[str] = ()
    limits: Sequence[Limit] = ()
    scans: Sequence[CurveScan] = ()
    baselines: Baselines | None = None

    @property
    def title(self) -> str:
        """The heading, whose last key runs across a table of several keys."""
        axes = self.grid.axes
        if len(axes) > 1:
            axes = self._build_grid_table(())[1]
        keys = f" by {join_names([axis.name for axis in axes], 'and')}" if axes else ""
        remarks = ", ".join([*self.remarks, *self.grid.constants])
        label = self.quantity.label
        start = f"{self.subject}: {label}" if self.subject else label[0].upper() + label[1:]
        return f"{start}{keys} ({remarks})" if remarks else f"{start}{keys}"

    @property
    def ranking(self) -> Quantity:
        """The quantity in which points compete."""
        return self.quantity.for_ranking(self.grid.points.values())

    @property
    def best(self) -> Position | None:
        """The best point; if the size is swept too, at the largest size that can run."""
        best = find_best(self.grid, self.ranking)
        if self.grid.compares_plans:
            return find_best(select_within_limits(self.grid, self.limits), self.ranking) or best
        return best

    def list_answers(self, *, explain: bool = False) -> list[Finding]:
        """State the thresholds or the best point with a reason, or say why there is none.

        Args:
            explain: Add the comparisons whose ranges may cost further predictions.
        """
        grid = self.grid
        if (best := self.best) is None:
            return explain_failure(grid, self.quantity)
        if self.baselines and self.asks_how_layouts_scale():
            return compare_layouts(grid, self.quantity, self.baselines)
        if self.grid.compares_plans and self.limits:
            return choose_plan(grid, self.ranking, self.limits)
        return answer_question(grid, self.ranking, best, self.limits, self.scans, explain=explain)

    def asks_how_layouts_scale(self) -> bool:
        """Return whether the answer compares the curves of several kinds of parallelism."""
        grid = self.grid
        is_covered = self.quantity.name in {*SPEEDS, "MFU", "peak memory"}
        return bool(grid.layout_axis and grid.size_axis and is_covered and not self.limits)

    def asks_about_memory(self) -> bool:
        """Return whether the answer is about peaks, or about what fits."""
        is_limit = any(scan.kind == "memory" for scan in self.scans)
        return is_limit or self.quantity.name == "peak memory"

    def _build_grid_table(self, reasons: Sequence[Column[Any]]) -> tuple[Table, list[SweepAxis]]:
        ends: list[Column[Position]] = []
        if self.baselines and self.asks_how_layouts_scale() and self.quantity.name != "peak memory":
            ends = list_limit_columns(self.grid, self.baselines)
        if self.quantity.name == "efficiency":  # the cells have it
            ends = ends[1:]
        return build_grid_table(self.grid, self.quantity, reasons, self.scans, ends)

    def build_table(
        self, figures: Sequence[Column[Any]], reasons: Sequence[Column[Any]], *, explain: bool
    ) -> Table:
        """Return the quantity over several keys, or else a row of figures for each point.

        Args:
            figures: The columns of a point's row. Those that vary are shown, as far as they fit.
            reasons: As for `build_grid_table`.
            explain: Give every point a row, with all figures that vary.
        """
        grid = self.grid
        if len(grid.axes) > 1 and not explain:
            return self._build_grid_table(reasons)[0]

        positions = [*grid.group(grid.axes)]
        points = [grid.points[position] for position in positions]
        # The quantity and the status are the answer, so they stay even if the table is too wide.
        shown = self.quantity.column
        answers = [shown, STATUS]
        if self.grid.compares_plans:
            answers += [column for column in figures if column.heading in _RUN_HEADINGS]
        if self.grid.compares_plans and self.limits:
            answers += [*(limit.quantity.column for limit in self.limits), self._declare_limits()]
        columns = {column.heading: column for column in (*figures, *answers)}
        for column in answers:
            columns[column.heading] = replace(column, role="answer", priority=None)
        # The swept keys label the rows, so a figure of the same name would repeat them.
        swept = {name for axis in grid.axes for name in (axis.name, *map(shortest_name, axis.keys))}
        table = Table.build([c for c in columns.values() if c.heading not in swept], points)
        failed = {row for row, point in enumerate(points) if point.issues}
        table = build_label_table(grid.axes, positions) | table.hide_constants(failed)
        return table if explain else table.fit(REPORT_WIDTH)

    def _declare_limits(self) -> Column[Any]:
        missed = list_missed_limits(self.grid, self.limits)

        def judge(point: Any) -> str | None:
            if not point.is_feasible:
                return None
            return name_missed_limits(point, missed[id(point)]).replace(", ", ",\n") or "met"

        return Column(None, "limits", judge, is_text=True)

    def draw_ranges(self, quantities: Sequence[Quantity]) -> Figure:
        """Plot some quantities of each row and the shown one, against the limits."""
        from rehearsal.simulator.analyses.scaling import range_plot  # noqa: PLC0415 - matplotlib is heavy

        grid = self.grid
        missed = list_missed_limits(grid, self.limits)
        # Only among plans is the best row chosen from those that meet the limits.
        best = self.best if self.grid.compares_plans else None
        rows = []
        for position, point in grid.points.items():
            flaw = _get_status(point) or name_missed_limits(point, missed[id(point)])
            is_best = position == best and not flaw
            rows.append(range_plot.RangeRow(grid.describe(position), point, flaw, is_best))
        limits = bind_limits(self.limits, grid.points.values())
        return range_plot.draw_ranges(self.title, rows, [*quantities, self.quantity], limits)

    def draw(self, beside: Sequence[Quantity] = ()) -> Figure:
        """Plot the quantity, with further ones and those that have a limit beside its curves."""
        from rehearsal.simulator.analyses.scaling.sweep_plot import draw_sweep  # noqa: PLC0415 - matplotlib is heavy

        if self.limits and len(self.grid.axes) == 1 and not self.grid.numeric_axis:
            return self.draw_ranges(beside)
        limits = [*self.limits]
        if self.quantity.name == "peak memory":
            sizes = {
                p.measures.memory_capacity_bytes for p in self.grid.points.values() if p.measures
            }
            limits += [Limit(self.quantity, size, "GPU memory") for size in sizes]
        scans = self.scans
        if self.asks_how_layouts_scale():  # a line at each curve's knee would hide the curves
            scans = ()
        limited = (limit.quantity for limit in self.limits)
        panels: dict[str, Quantity] = {}
        for quantity in (self.quantity, *beside, *limited):
            panels.setdefault(quantity.name, quantity)
        return draw_sweep(self.title, self.grid, [*panels.values()], limits, scans)


def number_duplicates(names: Sequence[str]) -> list[str]:
    """Return the names of plans, numbered where several have the same."""
    return [f"{name} ({i})" if names.count(name) > 1 else name for i, name in enumerate(names, 1)]
