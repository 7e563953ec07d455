"""The conclusion of a sweep over sizes and layouts: which is fastest, and what limits each."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.order_confidence import is_probably_faster
from rehearsal.simulator.analyses.point_columns import MEMORY
from rehearsal.simulator.analyses.scaling.quantities import TIE_TOLERANCE, Quantity
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    LOSS_NAMES,
    MAX_NOTED_EFFICIENCY,
    TIME_COMPONENTS,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    format_ratio,
    format_uncertainty,
    speedup_range,
)
from rehearsal.units import Ratio

_LOSSES = LOSS_NAMES | {
    "compute_s": "compute that does not scale (the optimizer, and small or overlapped kernels)"
}
_NO_WINNER = "no kind runs on more than one GPU"
_Curves = Mapping[str, Mapping[str, SweepPoint]]
"""The points of each kind, by the kind's name and then by the label of their size."""


def compare_layout_curves(grid: SweepGrid, quantity: Quantity, baselines: Baselines) -> str:
    """Say which kind is fastest at which sizes and what limits each, for each other setting.

    If the quantity is the peak memory, say instead which kind needs the least. Each of these
    statements has a line of its own.
    """
    kinds = grid.layout_axis
    size = grid.size_axis
    assert kinds and size  # noqa: PT018 - narrows types
    others = [axis for axis in grid.axes if axis is not kinds and axis is not size]
    lines = []
    for positions in grid.group(others).values():
        curves = _list_curves(grid, kinds, size, positions[0])
        if quantity.column is MEMORY:
            statements = [_describe_memory(size, curves)]
        else:
            statements = [
                _describe_winners(size, curves),
                _describe_limits(size, curves, baselines),
            ]
        if setting := grid.describe(positions[0], others):
            statements[0][0] = f"with {setting}, {statements[0][0]}"
        for clauses in filter(None, statements):
            sentences = (f"{text[0].upper()}{text[1:]}." for text in clauses)
            lines.append(" ".join(sentences))
    return "\n".join(lines)


def _list_curves(grid: SweepGrid, kinds: SweepAxis, size: SweepAxis, position: Position) -> _Curves:
    return {
        name: grid.get_line(size, kinds.move(position, label))
        for label, name in kinds.phrases.items()
    }


def _get_throughput(point: SweepPoint) -> float:
    return point.measures.throughput if point.measures else 0.0


def _rank_kinds(curves: _Curves, label: str) -> list[tuple[str, SweepPoint]]:
    """Return the kinds that fit at one size with their points, the fastest first."""
    points = [(name, line[label]) for name, line in curves.items() if label in line]
    feasible = [(name, point) for name, point in points if point.is_feasible]
    return sorted(feasible, key=lambda named: -_get_throughput(named[1]))


def _describe_winners(size: SweepAxis, curves: _Curves) -> list[str]:
    """Name the fastest kinds over each span of sizes, and the lead at the largest size."""
    winners: dict[str, list[str]] = {}
    for label in size.phrases:
        ranked = _rank_kinds(curves, label)
        if ranked and ranked[0][1].devices != 1:  # one GPU has no parallelism
            least = (1 - TIE_TOLERANCE) * _get_throughput(ranked[0][1])
            tied = {name for name, point in ranked if _get_throughput(point) >= least}
            winners[label] = [name for name in curves if name in tied]
    if not winners:
        return [_NO_WINNER]
    claim = _describe_spans(size, winners, "is fastest", "tie as the fastest")
    return [claim, *_describe_lead(size, curves, [*winners][-1])]


def _describe_memory(size: SweepAxis, curves: _Curves) -> list[str]:
    """Name the kinds with the lowest peak over each span of sizes, and each kind's last peak."""
    peaks = {
        name: {label: peak for label, point in line.items() if (peak := MEMORY.get(point))}
        for name, line in curves.items()
    }
    winners: dict[str, list[str]] = {}
    for label in size.phrases:
        rivals = {name: line[label] for name, line in peaks.items() if label in line}
        if rivals and curves[next(iter(rivals))][label].devices != 1:
            most = (1 + TIE_TOLERANCE) * min(rivals.values())
            winners[label] = [name for name, peak in rivals.items() if peak <= most]
    if not winners:
        return [_NO_WINNER]
    ends = []
    for name, line in peaks.items():
        if line:
            label = [*line][-1]
            ends.append(f"{MEMORY.format(line[label])} with {name} on {size.phrases[label]}")
    claim = _describe_spans(size, winners, "needs the least memory", "need the least memory")
    return [claim, f"the curves end at {join_names(ends, 'and')}"]


def _describe_spans(
    size: SweepAxis, winners: Mapping[str, list[str]], singular: str, plural: str
) -> str:
    """Give one clause for each span of sizes that has the same winners."""
    clauses = []
    for names, group in groupby(winners, key=winners.__getitem__):
        verb = plural if names[1:] else singular
        clauses.append(f"{join_names(names, 'and')} {verb} on {_name_span(size, [*group])}")
    return "; ".join(clauses)


def _name_span(size: SweepAxis, labels: Sequence[str]) -> str:
    if len(labels) == 1:
        return size.phrases[labels[0]]
    if len(size.keys) > 1:
        return f"{size.phrases[labels[0]]} to {size.phrases[labels[-1]]}"
    return size.name_value(f"{labels[0]} to {labels[-1]}")


def _describe_lead(size: SweepAxis, curves: _Curves, label: str) -> list[str]:
    """Compare the fastest kind at one size with the next, unless they tie."""
    ranked = _rank_kinds(curves, label)
    if len(ranked) < 2:
        return []
    (_, best), (name, rival) = ranked[:2]
    lead = _get_throughput(best) / _get_throughput(rival)
    if lead * (1 - TIE_TOLERANCE) <= 1:
        return []
    ends = format_uncertainty(*map(format_ratio, speedup_range(rival, best)))
    text = f"on {size.phrases[label]}, it is {format_ratio(lead)} times as fast as {name}{ends}"
    return [f"{text}, so it is probably faster" if is_probably_faster(best, rival) else text]


def _describe_limits(size: SweepAxis, curves: _Curves, baselines: Baselines) -> list[str]:
    """Name what each kind loses most to, at the largest size at which it fits."""
    by_verdict: dict[str, list[str]] = {}
    never_fitting = []
    for name, line in curves.items():
        labels = [label for label, point in line.items() if point.is_feasible]
        oom = [label for label, point in line.items() if point.status == "out_of_memory"]
        if not labels:
            if oom:
                never_fitting.append(name)
            continue
        last = labels[-1]
        point = line[last]
        baseline = baselines.find_baseline(point, per_gpu=True)
        efficiency = baselines.get_ratio(point, per_gpu=True)
        if point.devices == 1 or efficiency is None:  # a note says why the curve ends there
            continue
        assert baseline and baseline.measures and point.measures  # noqa: PT018 - narrows types
        figures = f"{_format_efficiency(efficiency)} efficiency on {size.phrases[last]}"
        if point is baseline:
            figures = f"the baseline, on {size.phrases[last]}"
        if larger := [label for label in oom if size.numbers[label] > size.numbers[last]]:
            figures += f"; OOM on {size.phrases[larger[0]]}"
        loss = _find_largest_loss(baseline.measures, point.measures)
        verdict = f"{_LOSSES[loss]} limits" if loss else "little is lost with"
        by_verdict.setdefault(verdict, []).append(f"{name} ({figures})")
    clauses = [f"{verdict} {join_names(names, 'and')}" for verdict, names in by_verdict.items()]
    if never_fitting:
        names = join_names(never_fitting, "and")
        clauses.append(f"memory limits {names}, with OOM at every valid size")
    return clauses


def _format_efficiency(efficiency: Ratio) -> str:
    return f"{efficiency:.0%}" if efficiency >= 0.01 else "under 1%"


def _find_largest_loss(baseline: PointMetrics, metrics: PointMetrics) -> str | None:
    """Return the component of a step that costs most beyond the baseline's compute, if any does.

    The baseline's own overhead is no excuse: on many GPUs, it may have a large bubble too.
    """
    costs = {name: metrics.device_seconds_per_sample(name) for name in TIME_COMPONENTS}
    ideal = baseline.device_seconds_per_sample("compute_s")
    if ideal >= MAX_NOTED_EFFICIENCY * sum(costs.values()):
        return None
    costs["compute_s"] -= ideal
    return max(costs, key=costs.__getitem__)
