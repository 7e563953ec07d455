"""Summarize a scaling sweep in words: up to which GPU count it scales, and the bottleneck."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import isclose

from rehearsal.simulator.analyses.ratio_range import is_too_close, speedup_range
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    MIN_SPEEDUP_PER_DOUBLING,
    SizeIncrease,
    compare_device_counts,
    fastest_per_size,
    find_scaling_limit,
    size_increases,
)
from rehearsal.simulator.output.reporting.labels import cluster_noun, format_speedup, pluralize
from rehearsal.simulator.output.reporting.report import format_oom_hint
from rehearsal.simulator.output.reporting.table_formatting import format_rate, format_seconds
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.sweeping.points import (
    PointMetrics,
    SweepPoint,
    are_comparable,
    format_settings,
    group_by_curve_label,
)
from rehearsal.topologies.units import Ratio, format_quantity

_TIE_TOLERANCE: Ratio = 5e-4  # the precision that a conclusion is printed with
_INTERRUPTED_PREFIX = "Interrupted; among the completed points:"
_BOTTLENECK_LABELS = {
    "compute_s": "Compute efficiency drops",
    "exposed_communication_s": "Communication-bound",
    "bubble_s": "Limited by the pipeline bubble",
    "synchronization_s": "Limited by waiting for other ranks",
    "host_s": "Host-bound",
    "cpu_optimizer_s": "Limited by the CPU optimizer",
    "host_copies_s": "Limited by the host link",
    "other_s": "Limited by other overhead",
}

COMPONENT_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "exposed communication",
    "bubble_s": "the pipeline bubble",
    "synchronization_s": "waiting for other ranks",
    "host_s": "waiting for the host",
    "cpu_optimizer_s": "the CPU optimizer step",
    "host_copies_s": "copies to and from the host",
    "other_s": "other",
}


def common_device_noun(points: Sequence[SweepPoint]) -> str:
    """Return `GPU`, `CPU` or the like; `device` if the points mix kinds."""
    nouns = {cluster_noun(point.plan.cluster) for point in points if point.plan}
    return nouns.pop() if len(nouns) == 1 else "device"


def format_conclusion(points: Sequence[SweepPoint], *, is_interrupted: bool = False) -> str:
    """Summarize each scaling curve in one line, then name the fastest sweep point overall."""
    curves_by_label = group_by_curve_label(points)
    if len(curves_by_label) == 1:
        return format_curve_conclusion(points, is_interrupted=is_interrupted)
    lines = []
    for curve_label, curve in curves_by_label.items():
        # The label already names the other keys, so the sentence mentions only the size.
        size_only_points = [
            replace(point, settings=_cluster_size_settings(point)) for point in curve
        ]
        lines.append(
            f"{curve_label}: {' '.join(format_curve_conclusion(size_only_points).splitlines())}"
        )
    if fastest_per_size(points):
        lines.append(
            _format_fastest(points) if are_comparable(points) else _format_highest_mfu(points)
        )
    text = "\n".join(lines)
    return f"{_INTERRUPTED_PREFIX}\n{text}" if is_interrupted else text


def _cluster_size_settings(point: SweepPoint) -> dict[str, object]:
    return {key: value for key, value in point.settings.items() if key in CLUSTER_SIZE_KEYS}


def format_curve_conclusion(points: Sequence[SweepPoint], *, is_interrupted: bool = False) -> str:
    """Describe how far a curve scales and why, or its fastest point if the GPU count is fixed."""
    fastest_by_size = fastest_per_size(points)
    prefix = f"{_INTERRUPTED_PREFIX} " if is_interrupted else ""
    if not fastest_by_size:
        return f"{prefix}No point can run; the table says why.{_format_oom_hint(points)}"
    if not are_comparable(points):
        return prefix + _format_highest_mfu(points)
    if len(fastest_by_size) == 1:
        return prefix + _format_fastest(points)
    if scaling_limit := find_scaling_limit(points):
        return prefix + _format_scaling_limit(scaling_limit, fastest_by_size)
    return prefix + _format_full_scaling(fastest_by_size)


def _format_oom_hint(points: Sequence[SweepPoint]) -> str:
    """Suggest a fix for the largest point that runs out of memory."""
    oom_points = [point for point in points if point.plan and point.status == "out_of_memory"]
    if not oom_points:
        return ""
    largest = max(oom_points, key=lambda point: point.devices or 0)
    assert largest.plan is not None
    hint = format_oom_hint(freeze_plan(largest.plan))  # a point's plan has its choices
    return f"\nAt {_describe_point(largest)} {hint}."


def _format_scaling_limit(
    limit: SizeIncrease, fastest: list[tuple[SweepPoint, PointMetrics]]
) -> str:
    """Describe the first inefficient increase in GPU count, and the sizes beyond it."""
    device_noun, num_devices = common_device_noun([limit.before]), limit.before.devices
    larger_size_text = pluralize(limit.after.devices or 0, device_noun)
    if limit.gain < 1:
        change = f"{larger_size_text} are {_format_slowdown(limit.gain)} than {num_devices:,}"
    else:
        change = (
            f"{larger_size_text} are {limit.gain:.2f}x as fast as"
            f" {num_devices:,}, below the threshold"
            f" of {MIN_SPEEDUP_PER_DOUBLING}x per doubling"
        )
    change += f" (speedup's {limit.gain_range.describe('.2f')})"
    if limit.range_per_doubling.high >= MIN_SPEEDUP_PER_DOUBLING:
        change += ", though the range reaches the threshold"
    lines = [
        f"{_BOTTLENECK_LABELS[limit.bottleneck]} beyond {_describe_point(limit.before)}: {change}."
    ]
    limit_index = next(i for i, (point, _) in enumerate(fastest) if point is limit.before)
    # The next size is `limit.after`, which has been described above.
    later_increases = [
        compare_device_counts(fastest[limit_index], num_devices)
        for num_devices in fastest[limit_index + 2 :]
    ]
    faster = [increase for increase in later_increases if increase.gain > max(1, limit.gain)]
    if faster and limit.gain < 1:
        lines.append(f"It takes {_describe_increase(faster[0], 'to beat')}.")
    elif faster:
        peak = max(faster, key=lambda increase: increase.gain)
        lines.append(
            f"Throughput peaks at {_describe_increase(peak, f'with {peak.gain:.2f}x that of')}."
        )
    elif later_increases:
        lines.append("No larger size in the sweep is faster.")
    return "\n".join([" ".join(lines), _format_bottleneck(limit)])


def _format_slowdown(speedup: Ratio) -> str:
    return f"{1 / speedup:.1f}x slower" if speedup < 1 / 2 else f"{1 - speedup:.1%} slower"


def _describe_increase(increase: SizeIncrease, relation: str) -> str:
    larger_size_text = pluralize(increase.after.devices or 0, common_device_noun([increase.after]))
    before = increase.before.devices
    return f"{larger_size_text} {relation} {before:,}, at {_describe_efficiency(increase)}"


def _describe_efficiency(increase: SizeIncrease, baseline: str = "") -> str:
    size_ratio = (increase.before.devices or 0) / (increase.after.devices or 1)
    bounds = increase.gain_range.times(size_ratio)
    return (
        f"{increase.gain * size_ratio:.0%} scaling efficiency{baseline} ({bounds.describe('.0%')})"
    )


def _format_full_scaling(fastest: list[tuple[SweepPoint, PointMetrics]]) -> str:
    """Describe a curve without a predicted limit, and the first limit that its ranges allow."""
    increases = size_increases(point for point, _ in fastest)
    overall_increase = compare_device_counts(fastest[0], fastest[-1])
    doubtful = next(
        (step for step in increases if step.range_per_doubling.low < MIN_SPEEDUP_PER_DOUBLING), None
    )
    efficiency = _describe_efficiency(overall_increase, f" relative to {fastest[0][1].devices:,}")
    shown = doubtful or increases[-1]
    verdict, subject = "Scales", "The last increase"
    if doubtful:
        verdict = "May scale"
        subject = f"It may stop paying off beyond {doubtful.before.devices:,}: the next increase"
    summary = (
        f"{verdict} to the largest size, {_describe_point(overall_increase.after)}:"
        f" {efficiency}. {subject} gives"
        f" {shown.gain_per_doubling:.2f}x speedup per doubling"
        f" ({shown.range_per_doubling.describe('.2f')}; threshold: {MIN_SPEEDUP_PER_DOUBLING}x)."
    )
    return (
        summary
        if overall_increase.loss_fraction <= 0
        else f"{summary}\n{_format_bottleneck(overall_increase)}"
    )


def _format_bottleneck(increase: SizeIncrease) -> str:
    before, after = format_seconds(increase.cost_before), format_seconds(increase.cost_after)
    # The fraction exceeds 1 if other components shrank.
    return (
        f"{min(increase.loss_fraction, 1):.0%} of the efficiency loss is"
        f" {COMPONENT_NAMES[increase.bottleneck]}, which grows from {before} to {after} of"
        f" {common_device_noun([increase.after])} time per sample."
    )


def _format_fastest(points: Sequence[SweepPoint]) -> str:
    """Name the point with the highest throughput, and how ties and the runner-up differ."""
    ranked = rank_points(points)
    fastest_point, fastest = ranked[0]
    tied_points = [
        point
        for point, metrics in ranked[1:]
        if isclose(metrics.flop_per_s, fastest.flop_per_s, rel_tol=_TIE_TOLERANCE)
    ]

    def format_change(point: SweepPoint) -> str:
        changes = {k: v for k, v in point.settings.items() if v != fastest_point.settings[k]}
        return format_settings(changes or point.settings)

    time = format_quantity(fastest.step_time_s, "s")
    if tied_points and all(key.startswith("run.") for key in fastest_point.settings):
        return f"These keys leave the step at {time}."
    text = (
        f"Fastest: {format_settings(fastest_point.settings)}, {time} per step, "
        f"{format_rate(fastest.samples_per_s)} samples/s on "
        f"{pluralize(fastest.devices, common_device_noun([fastest_point]))}"
    )
    if tied_points:
        names = " | ".join(map(format_change, tied_points))
        # Equal steps can still make runs of different length.
        text += f"; {'same throughput as' if fastest.run else 'tied with'}: {names}"
    if len(ranked) > 1 + len(tied_points):
        runner_up_point, runner_up = ranked[1 + len(tied_points)]
        advantage = fastest.samples_per_s / runner_up.samples_per_s - 1
        text += f"; {format_speedup(advantage)} {format_change(runner_up_point)}"
        text += f" (speedup's {speedup_range(runner_up_point, fastest_point).describe('.2f')})"
        if is_too_close(fastest_point, runner_up_point, 1, 1 + advantage):
            text += ", which is too close to call"
    return f"{text}."


def _format_highest_mfu(points: Sequence[SweepPoint]) -> str:
    """Name the point with the highest MFU among different models."""
    best_point, best_metrics = max(rank_points(points), key=lambda pair: pair[1].mfu)
    return (
        "These models differ in FLOPs per sample, so samples/s are not comparable."
        f" MFU is highest at {format_settings(best_point.settings)}: {best_metrics.mfu:.1%}"
        f" on {pluralize(best_metrics.devices, common_device_noun([best_point]))}."
    )


def rank_points(points: Sequence[SweepPoint]) -> list[tuple[SweepPoint, PointMetrics]]:
    """Return the feasible points, sorted by model FLOP/s in descending order."""
    feasible = [(point, point.measures) for point in points if point.measures and point.is_feasible]
    return sorted(feasible, key=lambda pair: -pair[1].flop_per_s)


def _describe_point(point: SweepPoint) -> str:
    devices_text = pluralize(point.devices or 0, common_device_noun([point]))
    return f"{devices_text} ({format_settings(point.settings)})"
