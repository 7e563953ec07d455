"""Fit the ring step and the bus bandwidth by node count to nccl-tests results.

Both are limits on all protocols of the network. They are read from the results first, so that the
protocols need not explain them. The bandwidths are then adjusted to the fitted latencies.

Results between nodes also bound the link within a node, which may be faster than was assumed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from math import inf, sqrt

from scipy.optimize import brentq

from rehearsal.calibration.nccl_tests.collective_sample import CollectiveSample
from rehearsal.calibration.nccl_tests.hidden_nics import estimate_nic_speed, with_fabric_limit
from rehearsal.calibration.nccl_tests.protocol_fitting import (
    SiteFabric,
    bottleneck_link,
    fit_link,
    is_bandwidth_bound,
    relative_error,
    with_links,
)
from rehearsal.simulator.prediction.collective_benchmark.result import (
    bus_factor,
    predict_collective,
)
from rehearsal.simulator.profiles.profile import LinkFit, Profile
from rehearsal.simulator.timing.algorithm_selection import MIN_RING_STEP
from rehearsal.simulator.timing.effective_link_rates import get_link_fit, large_message_bandwidth
from rehearsal.units import BytesPerSecond, Ratio, Seconds

# Their bus bandwidth is the rate at which each node sends.
_RING_PATTERNS = frozenset({"all-reduce", "all-gather", "reduce-scatter"})
_MIN_RING_STEPS = 15  # with fewer, the start of a collective is much of its time
_MIN_TIME_SPAN: Ratio = 4.0  # of a series' longest to its shortest time, to show a bandwidth
_MAX_ADJUSTMENT: Ratio = 1.5
_RATE_TOLERANCE: Ratio = 1.02  # assumed noise of a log
_MAX_FABRIC_SHARE: Ratio = 0.5  # assumed, of the mean step of a tree that also crosses NICs

_Series = Sequence[CollectiveSample]  # one pattern on one cluster, by ascending size


def fit_link_and_fabric(
    samples: Sequence[CollectiveSample], profile: Profile
) -> dict[str, LinkFit]:
    """Fit the protocols of a link and, if it is a network, what the samples show of the site."""
    all_series = _split_into_series(samples)
    fastest_by_nodes = {
        _count_nodes(series[0]): series
        for series in sorted(filter(_shows_bandwidth, all_series), key=_bus_bandwidth)
    }
    # On one node count, the protocols' efficiencies say the same.
    measured = sorted(fastest_by_nodes.items()) if len(fastest_by_nodes) > 1 else []
    table = tuple((num_nodes, _bus_bandwidth(series)) for num_nodes, series in measured)
    site = SiteFabric(
        ring_step=_ring_step(all_series, profile),
        bus_bandwidth=table,
        fabric_rate=max((_bound_fabric_rate(each, profile) for each in all_series), default=0.0),
        fabric_hop=min((_bound_fabric_hop(each[0], profile) for each in all_series), default=inf),
    )
    nics = estimate_nic_speed(samples, profile)
    links = fit_link(samples, profile, site, nics)
    if nics.is_open:
        links = with_fabric_limit(links, samples, profile)
    name = bottleneck_link(samples[0].plan).name
    fitted = with_links(profile, links)
    table = tuple((nodes, _adjust_bandwidth(series, name, fitted)) for nodes, series in measured)
    return links | {name: replace(links[name], bus_bandwidth=table)}


def _count_nodes(sample: CollectiveSample) -> int:
    return sample.plan.build_cluster().num_nodes


def _split_into_series(samples: Sequence[CollectiveSample]) -> list[_Series]:
    """Group the samples of ring patterns between nodes by pattern and number of ranks."""
    series = defaultdict(list)
    for sample in sorted(samples, key=lambda sample: sample.plan.collective.size):
        pattern = sample.plan.collective.pattern
        num_nodes = _count_nodes(sample)
        if pattern in _RING_PATTERNS and num_nodes > 1 and not sample.is_one_rail:
            series[pattern, num_nodes, sample.plan.num_ranks].append(sample)
    return list(series.values())


def _shows_bandwidth(series: _Series) -> bool:
    return series[-1].time > _MIN_TIME_SPAN * series[0].time or is_bandwidth_bound(series[0])


def _bus_bandwidth(series: _Series) -> BytesPerSecond:
    """Return the bus bandwidth of the bytes that the largest message adds to the smallest."""
    small, small_time, _ = series[0]
    large, large_time, _ = series[-1]
    added_bytes = large.collective.size - small.collective.size
    factor = bus_factor(large.collective.pattern, large.num_ranks)  # type: ignore[arg-type]  # a log has single patterns
    if large_time <= _MIN_TIME_SPAN * small_time:  # all its messages are large
        return factor * large.collective.size / large_time
    return factor * added_bytes / (large_time - small_time)


def _adjust_bandwidth(series: _Series, link_name: str, profile: Profile) -> BytesPerSecond:
    """Return the bus bandwidth with which the profile reproduces a series' largest message."""

    def error(bandwidth: BytesPerSecond) -> Ratio:
        fit = replace(profile.links[link_name], bus_bandwidth=((2, bandwidth),))
        return relative_error(series[-1], with_links(profile, {link_name: fit}))

    guess = _bus_bandwidth(series)
    low, high = guess / _MAX_ADJUSTMENT, guess * _MAX_ADJUSTMENT
    return float(brentq(error, low, high, rtol=1e-4)) if error(low) > 0 > error(high) else guess


def _ring_step(all_series: Sequence[_Series], profile: Profile) -> Seconds:
    """Return the shortest step of any ring; 0 unless small messages show that it is a limit.

    All-reduces are ignored, because a log does not say at which sizes they ran on trees.
    """
    step_times = []
    is_limit = False
    for series in all_series:
        if series[0].plan.collective.pattern == "all-reduce":
            continue
        parts = ((sample, predict_collective(sample.plan, profile).parts[0]) for sample in series)
        rings = [(sample, part.steps) for sample, part in parts if part.algorithm == "ring"]
        step_times += [sample.time / steps for sample, steps in rings]
        if len(rings) < 2:
            continue
        (first, num_steps), (second, _), *_ = rings
        # A step below a tuned fabric's does little harm, even if it includes the start.
        if num_steps >= _MIN_RING_STEPS or first.time < num_steps * MIN_RING_STEP:
            size_ratio = second.plan.collective.size / first.plan.collective.size
            is_limit |= second.time < sqrt(size_ratio) * first.time
    return min(step_times) if is_limit else 0.0


def _bound_fabric_rate(series: _Series, profile: Profile) -> BytesPerSecond:
    """Return a rate within nodes that allows the largest message's time; 0 if the usual does."""
    largest = series[-1]
    cluster = largest.plan.build_cluster()
    algorithm = predict_collective(largest.plan, profile).parts[0].algorithm
    if cluster.gpus_per_node == 1 or algorithm not in {"ring", "double-binary-tree"}:
        return 0.0
    num_passes = 2 if largest.plan.collective.pattern == "all-reduce" else 1
    rate = num_passes * largest.size / largest.time  # a tree's; a ring needs (n - 1) / n of it
    usual_rate = large_message_bandwidth(get_link_fit(cluster.fabric, profile), cluster.fabric)
    if rate * (1 - 1 / largest.plan.num_ranks) < _RATE_TOLERANCE * usual_rate:
        return 0.0
    return min(rate, cluster.fabric.bandwidth)


def _bound_fabric_hop(smallest: CollectiveSample, profile: Profile) -> Seconds:
    """Return a step within nodes that allows a tree's time; infinite if the usual one does.

    The usual step is that of the protocol for large messages, and small ones use a faster one.
    """
    cluster = smallest.plan.build_cluster()
    (part,) = predict_collective(smallest.plan, profile).parts
    if cluster.gpus_per_node == 1 or part.algorithm != "double-binary-tree":
        return inf
    hop = _MAX_FABRIC_SHARE * smallest.time / part.steps
    return hop if hop < get_link_fit(cluster.fabric, profile).hop else inf
