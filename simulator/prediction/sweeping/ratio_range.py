"""The 90 % range of the ratio of two predicted speeds, such as a speedup.

Most of a prediction's error is common to both plans and cancels, so their own intervals say little
about the ratio. What remains comes from the ways in which the plans differ. Each adds to the bound
on how much slower than predicted one plan runs, relative to the other, on a log scale. Exchanging
the plans gives the other end of the range.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import astuple
from math import exp, fsum, hypot, inf, isclose, log, log2, sqrt
from operator import attrgetter, itemgetter
from typing import Literal, NamedTuple

from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.step_time_bound import SLACK
from rehearsal.simulator.prediction.intervals.unmeasured_link_range import HostRange
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_bounds import bound_speedup
from rehearsal.simulator.profiles.kernel_rates.references import measured_vendor
from rehearsal.units import Ratio

RANGE_HEADING = "90 % range"
SERIES_SIZE_RATIO = 4
"""The least ratio of GPU counts that the weights of a change in size are fitted to."""

_Change = Literal["layout", "kernels", "gpu", "unmeasured gpu"]

_get_software = attrgetter("training.library", "training.framework")
_get_kernel_settings = attrgetter(
    "model",
    "training",
    "batch.micro",
    *(f"parallelism.{key}" for key in ("tensor", "context", "expert", "recompute")),
)
_get_layout = attrgetter(
    "synchronization.scheme",
    *(
        f"parallelism.{key}"
        for key in ("pipeline", "schedule", "zero", "shard", "expert_neighbours")
    ),
)
_get_scheme = attrgetter("scheme", "servers", "whole_variables")
_get_random_graph = attrgetter(
    "cluster.nodes",
    "cluster.sites",
    *(f"cluster.network.{key}" for key in ("topology", "probability", "degree", "spare_hosts")),
    *(f"cluster.network.{key}" for key in ("queue_pairs", "spines", "oversubscription")),  # of ECMP
)

_Z_SCORE = 1.645  # of each end of a 90 % range
# Assumed. Only three tables compare vendors, and first scores on other vendors were far worse.
_OTHER_HARDWARE_ERROR = log(1.5)
# Fitted to the table on which schemes are predicted worst, AutoDist's (petuum/autodist).
_SCHEME_ERROR = 0.1
_SCHEME_OVERHEAD_ERROR = 1.4
_MIN_SCALING_GAIN = 0.02  # fitted; 6 to 10 % of published sizes scale better than linearly
_MIN_NOTED_SLOWDOWN: Ratio = 1.25  # about the fitted error of a change in size
_ROUNDING_ERROR: Ratio = 5e-4  # below the precision of the output


class Range(NamedTuple):
    """The ends of a ratio's 90 % range."""

    low: Ratio
    high: Ratio

    def times(self, factor: Ratio) -> Range:
        """Return the range of the ratio multiplied by `factor`."""
        return Range(factor * self.low, factor * self.high)


def format_ratio(ratio: Ratio) -> str:
    """Format a ratio with three digits, or as a whole number from 100.

    >>> format_ratio(2), format_ratio(99.99), format_ratio(1234.5)
    ('2.00', '100', '1,234')
    """
    return f"{ratio:#.3g}".rstrip(".") if ratio < 100 else f"{ratio:,.0f}"


def format_uncertainty(low: str, high: str) -> str:
    """Return what follows a figure in a conclusion, given the ends of its 90 % range.

    The level is not named, because the figure or its limit may be 90 % of something else.
    """
    return "" if low == high else f" (likely range: {low} to {high})"


class Differences(NamedTuple):
    """How a plan differs from its baseline, or the weight of each difference in the bound.

    Fields:
        overhead: The fraction of each step that is overhead which the other step does not have,
            summed. Overhead is any time other than compute.
        more_gpus, fewer_gpus: 1 from a factor of four in the GPU count, 0.5 for a factor of two.
        other_network: The square root of `overhead`, if the plans differ only in how they
            communicate.
        other_layout: 1 if equally many GPUs run the same kernels in another way.
        other_kernels: 1 if the kernels or their shapes differ.
        other_gpu: 1 if the GPU's architecture differs.
    """

    overhead: float
    more_gpus: float
    fewer_gpus: float
    other_network: float
    other_layout: float
    other_kernels: float
    other_gpu: float


# Source: `python -m tools.fitting.ratio_ranges`.
FITTED_WEIGHTS = Differences(
    overhead=0.15,
    more_gpus=0.278,
    fewer_gpus=0.043,
    other_network=0.442,
    other_layout=0.119,
    other_kernels=0.227,
    other_gpu=0.364,
)


class SlowdownBound(NamedTuple):
    """The terms of the bound on the log of measured ÷ predicted time, relative to a baseline.

    Fields:
        independent: The errors without a weight, added in quadrature: a shared fabric, another
            scheme, unmeasured GPUs and hosts, a random topology's draw, and a run's noise.
        limit: The most that is physically plausible, unless `independent` alone exceeds it.
        floor: The least bound between two sizes, which follows from the predicted loss.
        possible: The most that the plans' keys allow, whatever the other terms; see `ratio_bounds`.
    """

    differences: Differences
    independent: float = 0.0
    limit: float = inf
    floor: float = 0.0
    possible: float = inf

    def evaluate(self, weights: Differences = FITTED_WEIGHTS) -> float:
        """Return the bound for the given weight of each difference."""
        fitted = sum(weight * size for weight, size in zip(weights, self.differences, strict=True))
        bound = min(hypot(fitted, self.independent), max(self.limit, self.independent))
        return min(max(bound, self.floor), self.possible)


def error_range(baseline: SweepPoint, point: SweepPoint) -> Range:
    """Return the range of measured ÷ predicted speed of `point` relative to `baseline`."""
    slower = bound_slowdown(baseline, point)
    faster = bound_slowdown(point, baseline)
    return Range(exp(-slower.evaluate()), exp(faster.evaluate()))


def speedup_range(baseline: SweepPoint, point: SweepPoint) -> Range:
    """Return the range of the samples per second of `point` ÷ those of `baseline`."""
    assert baseline.measures and point.measures  # noqa: PT018 - narrows types
    speedup = point.measures.samples_per_s / baseline.measures.samples_per_s
    return error_range(baseline, point).times(speedup)


def is_too_close(best: SweepPoint, other: SweepPoint, lowest: float, value: float) -> bool:
    """Return whether `other` may equal or beat `best`, within the range of their ratio.

    Args:
        lowest, value: An amount of `best` and of `other` that is proportional to its step time,
            such as the cost of the run.
    """
    return value <= lowest * error_range(best, other).high * (1 + _ROUNDING_ERROR)


def list_fabric_notes(points: Iterable[SweepPoint]) -> list[str]:
    """Return a note on how to narrow the ranges, if a shared fabric widens them much."""
    slowdown = max(map(_get_fabric_slowdown, points), default=1)
    note = (
        f"ranges reach a shared fabric, on which a step takes up to {slowdown:.1f}x as long; to"
        " narrow them, measure a quarter of the nodes, or state cluster.network.ring_step and"
        " bus_bandwidth"
    )
    return [note] if slowdown > _MIN_NOTED_SLOWDOWN else []


def describe_low_end(baseline: SweepPoint, point: SweepPoint) -> list[str]:
    """Name what makes up at least half of the low end of a speedup's range, in quadrature."""
    name, slowdown = max(_find_site_slowdowns(baseline, point).items(), key=itemgetter(1))
    bound = bound_slowdown(baseline, point)
    if bound.evaluate() < min(sqrt(2) * slowdown, bound.possible):
        return [f"The low end allows for {name}."]
    return []


def bound_slowdown(baseline: SweepPoint, point: SweepPoint) -> SlowdownBound:
    """Return the terms that bound how much slower than predicted `point` is than `baseline`."""
    before, after = baseline.measures, point.measures
    assert before and after  # noqa: PT018 - narrows types
    change = _classify_change(baseline, point)
    doublings = log2(after.devices / before.devices)
    overhead = _added_overhead(before, after) + _added_overhead(after, before)
    size_change = min(abs(doublings) / log2(SERIES_SIZE_RATIO), 1)
    differences = Differences(
        overhead=overhead,
        more_gpus=size_change if doublings > 0 else 0.0,
        fewer_gpus=size_change if doublings < 0 else 0.0,
        other_network=sqrt(overhead) if change is None and not doublings else 0.0,
        other_layout=float(change == "layout"),
        other_kernels=float(change == "kernels"),
        other_gpu=float(change in {"gpu", "unmeasured gpu"}),
    )
    hardware_error = _OTHER_HARDWARE_ERROR if change == "unmeasured gpu" else 0.0
    scheme_error = 0.0
    if has_other_scheme(baseline.plan, point.plan):
        scheme_error = _SCHEME_ERROR + _SCHEME_OVERHEAD_ERROR * overhead
    independent = [
        *_find_site_slowdowns(baseline, point).values(),
        hardware_error,
        scheme_error,
        log(_find_draw_slowdown(baseline, point)),
    ]
    if before.step_time_s != after.step_time_s:  # equal steps have the same noise
        independent += [
            _Z_SCORE * (metrics.standard_error_s or 0.0) / metrics.step_time_s
            for metrics in (before, after)
        ]
    # With the same kernels, added overhead at best costs nothing. An error therefore does not make
    # a slower network faster, and only the floor lets scaling be superlinear.
    lead = log(after.samples_per_s / after.devices * before.devices / before.samples_per_s)
    is_limited = change is None and doublings <= 0 <= lead
    if change:  # other kernels do other work, so only the overhead counts as a loss
        lead = log(after.share("compute_s") / before.share("compute_s"))
    # A predicted loss of efficiency may be twice as large, or half as large.
    floor = max(-lead, 0) if doublings > 0 else _MIN_SCALING_GAIN + max(lead, 0) / 2
    limit = lead if is_limited else inf
    floor = floor if doublings else 0.0
    possible = _find_possible_slowdown(baseline, point)
    return SlowdownBound(differences, hypot(*independent), limit, floor, possible)


def _find_possible_slowdown(baseline: SweepPoint, point: SweepPoint) -> float:
    """Return the log of the predicted speedup ÷ the lowest that the plans' keys allow."""
    if not (baseline.plan and point.plan and baseline.measures and point.measures):
        return inf
    lowest, _ = bound_speedup(baseline.plan, point.plan)
    speedup = point.measures.samples_per_s / baseline.measures.samples_per_s
    # A prediction beyond the bound has a cause that the rules lack, such as a slow outer step.
    if not lowest or speedup * SLACK < lowest:
        return inf
    return log(max(speedup / lowest, SLACK))


def has_other_scheme(*plans: Plan | None) -> bool:
    """Return whether plans differ in their scheme, or in how servers share the parameters."""
    return len({_get_scheme(plan.synchronization) for plan in plans if plan}) > 1


def _find_site_slowdowns(baseline: SweepPoint, point: SweepPoint) -> dict[str, float]:
    """Return the log of how much each unknown of a site slows `point` against `baseline`."""
    before, after = baseline.measures, point.measures
    assert before and after  # noqa: PT018 - narrows types
    fabric = _get_fabric_slowdown(point) / _get_fabric_slowdown(baseline)
    hosts = compare_hosts(before.host_ratios, after.host_ratios)
    offloading = compare_hosts(before.offload_ratios, after.offload_ratios)
    return {
        "a shared fabric": log(max(1, fabric)),
        "hosts or NICs whose rate is unmeasured": log(hosts),
        "the unmeasured speed of the host in offloading": log(offloading),
    }


def compare_hosts(before: HostRange | None, after: HostRange | None) -> Ratio:
    """Return the most by which a fast or a slow host slows one step against another."""
    if before is None or after is None:
        return 1.0
    return max(1.0, after[0] / before[0], after[1] / before[1])


def _find_draw_slowdown(baseline: SweepPoint, point: SweepPoint) -> Ratio:
    """Return the most by which other graphs or ECMP hashes slow `point` against `baseline`."""
    before = [1.0, *baseline.measures.draw_ratios] if baseline.measures else [1.0]
    after = [1.0, *point.measures.draw_ratios] if point.measures else [1.0]
    plans = [plan for plan in (baseline.plan, point.plan) if plan]
    if len(before) == len(after) > 1 and len({*map(_get_random_graph, plans)}) == 1:
        return max(new / old for old, new in zip(before, after, strict=True))
    return max(after) / min(before)


def _get_fabric_slowdown(point: SweepPoint) -> Ratio:
    return (point.measures and point.measures.fabric_slowdown) or 1.0


def _classify_change(first: SweepPoint, second: SweepPoint) -> _Change | None:
    """Return the most uncertain change between two points, other than of size or network.

    A setting counts only if it changes the prediction. The library always counts, because the model
    knows only some of the differences between libraries.
    """
    plan = first.plan
    other_plan = second.plan
    one = first.measures
    other = second.measures
    if not (plan and other_plan and one and other):
        return None
    compute_costs = (metrics.device_seconds_per_sample("compute_s") for metrics in (one, other))
    has_same_size = one.devices == other.devices
    has_same_work = has_same_size and isclose(*compute_costs, rel_tol=_ROUNDING_ERROR)
    devices = {device.name: device for device, _ in count_nodes_by_device(plan.cluster)}
    other_devices = {device.name: device for device, _ in count_nodes_by_device(other_plan.cluster)}
    if devices.keys() != other_devices.keys() and not has_same_work:
        is_measured = one.has_measured_rates and other.has_measured_rates
        all_devices = (devices | other_devices).values()
        if not is_measured or len({*map(measured_vendor, all_devices)}) > 1:
            return "unmeasured gpu"
        if len({device.architecture for device in all_devices}) > 1:
            return "gpu"
    if _get_software(plan) != _get_software(other_plan):
        return "kernels"
    if not has_same_work and _get_kernel_settings(plan) != _get_kernel_settings(other_plan):
        return "kernels"
    is_rescheduled = _get_layout(plan) != _get_layout(other_plan) and not isclose(
        one.step_time_s, other.step_time_s, rel_tol=_ROUNDING_ERROR
    )
    return "layout" if has_same_size and (is_rescheduled or not has_same_work) else None


def _added_overhead(before: PointMetrics, after: PointMetrics) -> Ratio:
    """Return the fraction of a step by which its components exceed those of another step.

    The other step is scaled to the same compute time, so the steps may differ in their work.
    """
    scale = after.breakdown.compute_s / before.breakdown.compute_s
    components = zip(astuple(before.breakdown), astuple(after.breakdown), strict=True)
    return fsum(max(0.0, new - scale * old) for old, new in components) / after.breakdown.total
