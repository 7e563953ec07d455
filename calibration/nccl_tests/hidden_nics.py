"""Keep a fit from blaming the NICs for more than its log can show (`network_evidence`).

On two nodes, a tree sends half as much through the NICs as a ring does on many. NVLink then limits
an all-reduce, as PCIe limits most collectives, and the log is only a lower bound on the NICs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from math import exp, hypot, inf, log1p

from scipy.optimize import brentq

from rehearsal.calibration.nccl_tests.collective_sample import CollectiveSample
from rehearsal.calibration.nccl_tests.protocol_fitting import (
    NicSpeed,
    bottleneck_link,
    find_rate_sample,
    is_bandwidth_bound,
    relative_error,
    with_links,
    with_scaled_link,
)
from rehearsal.calibration.network_evidence import USUAL_CHANGE, weigh_network_evidence
from rehearsal.simulator.prediction.collective_benchmark.result import (
    bus_factor,
    predict_collective,
)
from rehearsal.simulator.profiles.profile import LinkFit, Profile
from rehearsal.simulator.timing.nccl.tuner import NUM_PASSES
from rehearsal.units import BytesPerSecond, Ratio

_LOG_NOISE: Ratio = 0.01
# Assumed, for the rate at which the link within a node limits a message. Two healthy H100 nodes
# reach 430 GB/s (NVIDIA/nccl issue 1221) to 468 GB/s (dstackai/dstack @511c318c) in an all-reduce.
_FABRIC_NOISE: Ratio = 0.08
_LARGEST_CHANGE = 11.0  # in log value
_TOLERANCE = 0.002
_LIMIT_SPAN: Ratio = 3.0  # of the bus bandwidth, in which its limit is sought


def estimate_nic_speed(samples: Sequence[CollectiveSample], profile: Profile) -> NicSpeed:
    """Return what the samples of one link say about the speed of the NICs."""
    largest = find_rate_sample(samples)
    cluster = largest.plan.build_cluster()
    # Several node counts give a bus bandwidth for each, and a lone GPU has no other link.
    has_one_size = len({sample.plan.cluster.nodes for sample in samples}) == 1
    has_two_links = cluster.num_nodes > 1 and cluster.gpus_per_node > 1
    if not (has_one_size and has_two_links and is_bandwidth_bound(largest)):
        return NicSpeed()

    @cache
    def log_error(change: float) -> float:
        return log1p(relative_error(largest, with_scaled_link(largest, profile, exp(-change))))

    def effect_of(change: float) -> float:
        return log_error(change) - log_error(0.0)

    implied = 0.0
    if log_error(0.0) < 0 < log_error(_LARGEST_CHANGE):
        implied = float(brentq(log_error, 0.0, _LARGEST_CHANGE, xtol=_TOLERANCE))
    hidden_share = max(1 - effect_of(USUAL_CHANGE) / USUAL_CHANGE, 0.0)
    noise = hypot(_LOG_NOISE, hidden_share * _FABRIC_NOISE)
    evidence = weigh_network_evidence(effect_of, implied, noise)
    # The anchors pass on to the NICs whatever else the message is slower than predicted.
    remainder = evidence.doubt * max(-log_error(evidence.change), 0.0)
    time_range = evidence._replace(fastest=evidence.fastest - remainder).time_range
    gain = exp(implied - evidence.change)
    limit = max(_estimate_marginal_rate(samples, largest), _find_least_limit(samples, largest))
    return NicSpeed(gain, time_range, limit)


def _find_least_limit(
    samples: Sequence[CollectiveSample], largest: CollectiveSample
) -> BytesPerSecond:
    """Return the highest bus bandwidth of the other patterns, which no limit may be below.

    On two nodes, an all-reduce that runs as a tree can be much faster than an all-gather.
    """
    rates = [0.0]
    for sample in samples:
        pattern = sample.plan.collective.pattern
        if pattern in NUM_PASSES and pattern != largest.plan.collective.pattern:
            rates.append(bus_factor(pattern, sample.plan.num_ranks) * sample.size / sample.time)
    return max(rates)


def _estimate_marginal_rate(
    samples: Sequence[CollectiveSample], largest: CollectiveSample
) -> BytesPerSecond:
    """Return the bus bandwidth of the bytes that the largest message adds to the next one."""
    pattern = largest.plan.collective.pattern
    if pattern not in NUM_PASSES:
        return inf
    smaller = [
        sample
        for sample in samples
        if sample.plan.collective.pattern == pattern and sample.time < largest.time
    ]
    rate = largest.size / largest.time
    if previous := max(smaller, key=lambda sample: sample.size, default=None):
        rate = max(rate, (largest.size - previous.size) / (largest.time - previous.time))
    return bus_factor(pattern, largest.plan.num_ranks) * rate


def with_fabric_limit(
    links: Mapping[str, LinkFit], samples: Sequence[CollectiveSample], profile: Profile
) -> dict[str, LinkFit]:
    """Return fitted links with the limit within nodes that explains what the NICs do not."""
    largest = find_rate_sample(samples)
    name = bottleneck_link(largest.plan).name

    def with_limit(limit: BytesPerSecond) -> dict[str, LinkFit]:
        return {**links, name: replace(links[name], fabric_limit=limit)}

    def error(limit: BytesPerSecond) -> Ratio:
        return relative_error(largest, with_links(profile, with_limit(limit)))

    bus_bandwidth = predict_collective(largest.plan, with_links(profile, links)).busbw
    low = bus_bandwidth / _LIMIT_SPAN
    high = bus_bandwidth * _LIMIT_SPAN
    if error(high) > -_LOG_NOISE or error(low) < 0:
        return dict(links)
    limit = float(brentq(error, low, high, rtol=_TOLERANCE))
    return with_limit(max(limit, _find_least_limit(samples, largest)))
