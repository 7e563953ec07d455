"""What the text, the HTML and the plot of a sweep share: its grid, quantity and title."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from math import log
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.simulator.analyses.scaling.conclusion import conclude, find_best
from rehearsal.simulator.analyses.scaling.grid_table import build_grid_table, build_label_table
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import Limit
from rehearsal.simulator.analyses.scaling.thresholds.record import Finding
from rehearsal.simulator.analyses.table_assumptions import Effect, describe_effects
from rehearsal.simulator.output.reporting.algorithm_gap import describe_algorithm_gap
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table, all_are
from rehearsal.simulator.planning.guesses import NICS_KEY
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.tables.key_aliases import canonical_key, shortest_name
from rehearsal.simulator.planning.text.suggestions import join_names
from rehearsal.topologies.units import Seconds

if TYPE_CHECKING:
    from matplotlib.figure import Figure

INTERRUPTED = "The sweep was interrupted; these are the points that had finished."


class SweepView(NamedTuple):
    """A sweep of training plans or of collectives, as a reader sees it.

    Fields:
        subject: The names of the base plans.
        remarks: What the title adds in parentheses, such as `weak scaling`.
    """

    subject: str
    grid: SweepGrid
    quantity: Quantity
    remarks: Sequence[str] = ()
    limits: Sequence[Limit] = ()
    findings: Sequence[Finding] = ()

    @property
    def title(self) -> str:
        """The heading, whose last key runs across a table of several keys."""
        axes = self.grid.axes
        if len(axes) > 1:
            axes = build_grid_table(self.grid, self.quantity, findings=self.findings)[1]
        keys = f" by {join_names([axis.name for axis in axes], 'and')}" if axes else ""
        remarks = ", ".join([*self.remarks, *self.grid.constants])
        title = f"{self.quantity.label}{keys}"
        if remarks:
            title += f" ({remarks})"
        return f"{self.subject}: {title}" if self.subject else title[0].upper() + title[1:]

    def conclude(self) -> list[str]:
        """State the thresholds or the best point, or say why there is none."""
        ranking = self.quantity.for_ranking(self.grid.points.values())
        if (best := find_best(self.grid, ranking)) is not None:
            return conclude(self.grid, ranking, best, self.limits, self.findings)
        if any(point.is_feasible for point in self.grid.points.values()):
            return [f"No point has a known {self.quantity.name}."]
        is_oom = {point.status for point in self.grid.points.values()} == {"out_of_memory"}
        return ["No point fits in memory." if is_oom else "No point can run."]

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
            return build_grid_table(grid, self.quantity, reasons, self.findings)[0]

        positions = [*grid.group(grid.axes)]
        points = [grid.points[position] for position in positions]
        status = Column(None, "status", _get_status, is_redundant=all_are(""), is_text=True)
        # The quantity and the status are the answer, so they stay even if the table is too wide.
        shown = self.quantity.column
        columns = {column.heading: column for column in (*figures, shown, status)}
        for column in (shown, status):
            columns[column.heading] = replace(column, role="answer", priority=None)
        # The swept keys label the rows, so a figure of the same name would repeat them.
        swept = {name for axis in grid.axes for name in (axis.name, *map(shortest_name, axis.keys))}
        table = Table.build([c for c in columns.values() if c.heading not in swept], points)
        failed = {row for row, point in enumerate(points) if point.reason}
        table = build_label_table(grid.axes, positions) | table.hide_constants(failed)
        return table if explain else table.fit(REPORT_WIDTH)

    def describe_assumptions(
        self,
        effects: Sequence[Effect],
        defaults: Sequence[Column[Any]],
        table: Table,
        get_algorithm_times: Callable[[Any], tuple[Seconds | None, Seconds | None]],
        others: Sequence[str] = (),
    ) -> str:
        """Return the note on what decides the sweep, and is neither stated nor in its table.

        Args:
            defaults: The columns of the defaults that differ between rows.
            get_algorithm_times: Returns a point's times with the library's algorithms and with any.
            others: As for `describe_effects`.
        """
        # Defaults that the table does not show are described: the network's with their values, and
        # the others only by name.
        headings = {column.heading for column in table.columns}
        hidden = [column for column in defaults if column.heading not in headings]
        phrases = describe_kept(self.grid.kept.values())
        hardware = [column for column in hidden if str(column.key).startswith("cluster.network.")]
        phrases += map(self._describe_values, hardware)
        if names := [str(column.heading) for column in hidden if column not in hardware]:
            phrases.append(f"each row's own {join_names(names, 'and')}")

        # A key that the table or these phrases already cover is not listed again with its effect.
        named_keys = {canonical_key(str(column.key)) for column in defaults}
        if gaps := self._describe_algorithm_gap(get_algorithm_times):
            named_keys.add(ALGORITHM_KEY)
        effects = [effect for effect in effects if effect.assumption.key not in named_keys]

        figures = ["time"]
        if self.quantity.name == "peak memory":
            figures.append("peak")
        if "cost" in {self.quantity.name, *(limit.quantity.name for limit in self.limits)}:
            figures.append("cost")
        return describe_effects(effects, figures, [*phrases, *others], gaps)

    def _describe_values(self, column: Column[Any]) -> str:
        """Give the values of a column, each with a label of the axis that decides it, if any."""
        points = self.grid.points
        known = {k: value for k, p in points.items() if (value := column.get(p)) is not None}
        cells = {k: name_value(canonical_key(str(column.key)), value) for k, value in known.items()}
        values = [*dict.fromkeys(cells.values())]
        for axis in self.grid.axes:
            pairs = dict.fromkeys((each[axis.index], cell) for each, cell in cells.items())
            if len(pairs) == len(dict(pairs.keys())) == len(values):
                return ", ".join(f"{cell} with {axis.phrases[label]}" for label, cell in pairs)
        return join_names(values, "or")

    def _describe_algorithm_gap(
        self, get_times: Callable[[Any], tuple[Seconds | None, Seconds | None]]
    ) -> list[str]:
        """Give both times of the point where they are furthest apart, at the largest size."""
        grid = self.grid
        axis = self.grid.size_axis
        positions = [each for each, point in grid.points.items() if point.is_feasible]
        if axis and positions:
            largest = max((each[axis.index] for each in positions), key=axis.numbers.__getitem__)
            positions = [each for each in positions if each[axis.index] == largest]
        times = {each: get_times(grid.points[each]) for each in positions}
        gaps = {each: abs(log(a / b)) for each, (a, b) in times.items() if a and b}
        if (position := max(gaps, key=gaps.__getitem__, default=None)) is None:
            return []
        gap = describe_algorithm_gap(grid.points[position].plan.build_cluster(), *times[position])
        return [f"With {grid.describe(position) or 'this plan'}, {gap}."] if gap else []

    def describe_failures(self, *, explain: bool) -> list[str]:
        """Give each reason for points without a prediction once, with the first point's figures."""
        reasons: dict[str, dict[str, str]] = {}
        for position, point in self.grid.points.items():
            for reason in filter(None, point.reason.split(" | ")):
                kind = re.sub(r"\d[\d,.]*|; .*", "", reason)
                reasons.setdefault(kind, {})[self.grid.describe(position) or "the plan"] = reason
        lines = []
        for (name, reason), *others in map(dict.items, reasons.values()):
            more = f" (and at {pluralize(len(others), 'more point')})" if others else ""
            lines.append(f"With {name}{more}: {reason.rstrip('.')}.")
        if explain or len(lines) < 2:
            return lines
        return [f"{lines[0]} `--explain` has {pluralize(len(lines) - 1, 'more reason')}."]

    def draw(self, beside: Sequence[Quantity] = ()) -> Figure:
        """Plot the quantity, with further ones beside its curves."""
        from rehearsal.simulator.analyses.scaling.sweep_plot import draw_sweep  # noqa: PLC0415 - matplotlib is heavy

        limits = [*self.limits]
        if self.quantity.name == "peak memory":
            sizes = {
                p.measures.memory_capacity_bytes for p in self.grid.points.values() if p.measures
            }
            limits += [Limit(self.quantity, size, "GPU memory") for size in sizes]
        return draw_sweep(self.title, self.grid, [self.quantity, *beside], limits, self.findings)


def describe_kept(overrides: Iterable[Mapping[str, Any]]) -> list[str]:
    """Name the number of NICs that a sweep of their bandwidth has kept, if it has."""
    counts = sorted({kept[NICS_KEY] for kept in overrides if kept})
    if not counts:
        return []
    return [f"nics_per_node={' or '.join(map(str, counts))} is kept"]


def _get_status(point: Any) -> str:
    return {"completed": "", "out_of_memory": "OOM"}.get(point.status, str(point.status))


def number_duplicates(names: Sequence[str]) -> list[str]:
    """Return the names of plans, numbered where several have the same."""
    return [f"{name} ({i})" if names.count(name) > 1 else name for i, name in enumerate(names, 1)]
