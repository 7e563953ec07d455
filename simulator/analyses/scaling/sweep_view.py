"""What the text, the HTML and the plot of a sweep share: its grid, quantity and title."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from math import prod
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.row_differences import describe_nic_counts
from rehearsal.simulator.analyses.scaling.answers.layouts import compare_layouts
from rehearsal.simulator.analyses.scaling.answers.question import (
    answer_question,
    explain_failure,
)
from rehearsal.simulator.analyses.scaling.conclusion import conclude, find_best
from rehearsal.simulator.analyses.scaling.grid_table import build_grid_table, build_label_table
from rehearsal.simulator.analyses.scaling.layout_curves import compare_layout_curves
from rehearsal.simulator.analyses.scaling.quantities import SPEEDS, Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import Limit
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan
from rehearsal.simulator.analyses.table_assumptions import Effect, describe_effects
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import canonical_key, shortest_name
from rehearsal.simulator.output.reporting.algorithm_gap import describe_algorithm_gap
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table, all_are
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.network.nic_counts import count_node_nics
from rehearsal.units import Seconds

if TYPE_CHECKING:
    from matplotlib.figure import Figure

INTERRUPTED = "The sweep was interrupted; these are the points that had finished."

_MAX_NAMED_VALUES = 3
_MAX_NAMED_POINTS = 8  # with one reason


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
            axes = build_grid_table(self.grid, self.quantity, scans=self.scans)[1]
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
            if self.baselines and self.asks_how_layouts_scale():
                return [compare_layout_curves(self.grid, self.quantity, self.baselines)]
            return conclude(self.grid, ranking, best, self.limits, self.scans)
        if any(point.is_feasible for point in self.grid.points.values()):
            return [f"No point has a known {self.quantity.name}."]
        is_oom = {point.status for point in self.grid.points.values()} == {"out_of_memory"}
        return ["No point fits in memory." if is_oom else "No point can run."]

    @property
    def ranking(self) -> Quantity:
        """The quantity in which points compete."""
        return self.quantity.for_ranking(self.grid.points.values())

    def list_answers(self, *, explain: bool = False) -> list[Finding]:
        """State the thresholds or the best point with a reason, or say why there is none.

        Args:
            explain: Add the comparisons whose ranges may cost further predictions.
        """
        grid = self.grid
        if (best := find_best(grid, self.ranking)) is None:
            return explain_failure(grid, self.quantity)
        if self.baselines and self.asks_how_layouts_scale():
            return compare_layouts(grid, self.quantity, self.baselines)
        return answer_question(grid, self.ranking, best, self.limits, self.scans, explain=explain)

    def asks_how_layouts_scale(self) -> bool:
        """Return whether the conclusion compares the curves of several kinds of parallelism."""
        grid = self.grid
        is_covered = self.quantity.name in {*SPEEDS, "MFU", "peak memory"}
        return bool(grid.layout_axis and grid.size_axis and is_covered and not self.limits)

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
            return build_grid_table(grid, self.quantity, reasons, self.scans)[0]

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
        *,
        explain: bool,
    ) -> list[str]:
        """Return the notes on what decides the sweep, and is neither stated nor in its table.

        Args:
            defaults: The columns of the defaults that differ between rows.
            get_algorithm_times: Returns a point's times with the library's algorithms and with any.
        """
        headings = {column.heading for column in table.columns}
        hidden = [column for column in defaults if column.heading not in headings]
        notes = []
        if kept := {each: overrides[NICS_KEY] for each, overrides in self.grid.kept.items()}:
            notes.append(f"At every bandwidth, the rows keep {self._name_values(NICS_KEY, kept)}.")
        for column in hidden:
            values = {position: column.get(point) for position, point in self.grid.points.items()}
            phrase = self._name_values(canonical_key(str(column.key)), values)
            notes.append(f"The default of {column.heading} differs between rows: {phrase}.")

        # A key that the table or these notes already cover is not listed again with its effect.
        named_keys = {canonical_key(str(column.key)) for column in defaults}
        if gaps := self._describe_algorithm_gap(get_algorithm_times):
            named_keys.add(ALGORITHM_KEY)
        effects = [effect for effect in effects if effect.assumption.key not in named_keys]

        figures = ["time"]
        if self.quantity.name == "peak memory":
            figures.append("peak")
        names = {self.quantity.name, *(limit.quantity.name for limit in self.limits)}
        if names & {"cost", "cost budget"}:
            figures.append("cost")
        return [*notes, *describe_effects(effects, figures, self._name_row, explain=explain), *gaps]

    def _name_row(self, point: Any) -> str:
        position = next(each for each, other in self.grid.points.items() if other is point)
        name = self.grid.describe(position)
        return f"The row with {name}" if name else "The plan"

    def describe_nics(self) -> list[str]:
        """Give the NICs of a node for each topology, if they differ."""
        grid = self.grid
        clusters = {each: p.plan.cluster for each, p in grid.points.items() if p.plan}
        cables = {each: nics[:2] for each, c in clusters.items() if (nics := count_node_nics(c))}
        # Only the axes along which the cables change name a row. A hub grows with the size anyway.
        axes = []
        for axis in (axis for axis in grid.axes if not axis.is_size):
            lines = {(axis.move(each, ""), counts) for each, counts in cables.items()}
            if len(lines) > len(dict(lines)):
                axes.append(axis)
        rows = []
        for position, cluster in clusters.items():
            applicable = [axis for axis in axes if (axis.index, position) not in grid.ignored]
            rows.append((grid.describe(position, applicable), cluster))
        note = describe_nic_counts(rows)
        return [note] if note else []

    def _name_values(self, key: str, values: Mapping[Position, Any]) -> str:
        """Name the values of a key, each with the labels of the axis that decides it, if any."""
        known = {position: value for position, value in values.items() if value is not None}
        distinct = [*dict.fromkeys(known.values())]
        for axis in self.grid.axes:
            pairs = dict.fromkeys((each[axis.index], value) for each, value in known.items())
            by_label = dict(pairs.keys())
            is_everywhere = len(distinct) == 1 and len(by_label) == len(axis.phrases)
            if len(pairs) == len(by_label) and not is_everywhere:
                phrases = []
                for value in distinct:
                    names = [axis.phrases[label] for label, own in pairs if own == value]
                    phrases.append(f"{name_value(key, value)} with {join_names(names, 'or')}")
                if axis.numbers and len(phrases) > _MAX_NAMED_VALUES:
                    return f"from {phrases[0]} to {phrases[-1]}"
                return "; ".join(phrases)
        if len(distinct) > 1 and all(type(value) is int for value in distinct):
            return name_value(key, join_names(sorted(distinct), "or"))
        return join_names([name_value(key, value) for value in distinct], "or")

    def _describe_algorithm_gap(
        self, get_times: Callable[[Any], tuple[Seconds | None, Seconds | None]]
    ) -> list[str]:
        """Propose custom algorithms for the point that gains most, at the largest size."""
        grid = self.grid
        axis = self.grid.size_axis
        positions = [each for each, point in grid.points.items() if point.is_feasible]
        if axis and positions:
            largest = max((each[axis.index] for each in positions), key=axis.numbers.__getitem__)
            positions = [each for each in positions if each[axis.index] == largest]
        times = {each: get_times(grid.points[each]) for each in positions}
        gaps = {each: a / b for each, (a, b) in times.items() if a and b}
        if (position := max(gaps, key=gaps.__getitem__, default=None)) is None:
            return []
        gap = describe_algorithm_gap(grid.points[position].plan.build_cluster(), *times[position])
        return [f"With {grid.describe(position) or 'this plan'}, {gap}."] if gap else []

    def describe_failures(self) -> list[str]:
        """Give each reason for points without a prediction once, with the first point's figures."""
        reasons = {each: point.reason.split(" | ") for each, point in self.grid.points.items()}
        return describe_problems(self.grid, reasons)

    def draw(self, beside: Sequence[Quantity] = ()) -> Figure:
        """Plot the quantity, with further ones beside its curves."""
        from rehearsal.simulator.analyses.scaling.sweep_plot import draw_sweep  # noqa: PLC0415 - matplotlib is heavy

        limits = [*self.limits]
        if self.quantity.name == "peak memory":
            sizes = {
                p.measures.memory_capacity_bytes for p in self.grid.points.values() if p.measures
            }
            limits += [Limit(self.quantity, size, "GPU memory") for size in sizes]
        scans = self.scans
        if self.asks_how_layouts_scale():  # a line at each curve's knee would hide the curves
            scans = ()
        return draw_sweep(self.title, self.grid, [self.quantity, *beside], limits, scans)


def describe_problems(grid: SweepGrid, problems: Mapping[Position, Iterable[str]]) -> list[str]:
    """Give each kind of problem once, in the words of its first point, and name all its points."""
    by_kind: dict[str, dict[Position, str]] = {}
    for position, texts in problems.items():
        for text in filter(None, texts):
            kind = re.sub(r"\d[\d,.]*|; .*", "", text)
            by_kind.setdefault(kind, {}).setdefault(position, text)
    lines = []
    for texts_by_position in by_kind.values():
        first, *others = texts_by_position
        line = f"With {grid.describe(first) or 'the plan'}: {texts_by_position[first].rstrip('.')}."
        if others:
            line += f" Likewise {_name_other_points(grid, first, others)}."
        lines.append(line)
    return lines


def _name_other_points(grid: SweepGrid, first: Position, others: Sequence[Position]) -> str:
    """Name some points by the values in which they differ from the first."""
    positions = [first, *others]
    labels = {a.index: dict.fromkeys(each[a.index] for each in positions) for a in grid.axes}
    varying = [axis for axis in grid.axes if len(labels[axis.index]) > 1]
    if len(positions) < prod(map(len, labels.values())):  # not every combination has the problem
        names = [grid.describe(each, varying) for each in others]
        if len(names) > _MAX_NAMED_POINTS + 1:
            names[_MAX_NAMED_POINTS:] = [f"and {len(names) - _MAX_NAMED_POINTS:,} more points"]
        return f"with {'; '.join(names)}"
    phrases = []
    for axis in varying:
        if len(labels[axis.index]) == len(axis.phrases) > 2:
            phrases.append(f"for any {axis.singular_name}")
        else:
            _, *later = labels[axis.index]
            values = join_names((axis.phrases[label] for label in later), "or")
            if axis.numbers and len(axis.keys) == 1 < len(later):  # the unit once
                values = axis.name_value(join_names(later, "or"))
            phrases.append(f"with {values}")
    return ", and ".join(phrases)


def _get_status(point: Any) -> str:
    status = str(point.status)
    return {"completed": "", "out_of_memory": "OOM"}.get(status, status.replace("_", " "))


def number_duplicates(names: Sequence[str]) -> list[str]:
    """Return the names of plans, numbered where several have the same."""
    return [f"{name} ({i})" if names.count(name) > 1 else name for i, name in enumerate(names, 1)]
