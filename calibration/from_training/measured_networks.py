"""Find how many NICs the runs need, and which runs have measured the rate of their network."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import exp, inf
from statistics import geometric_mean

from rehearsal.calibration.from_training.components import NETWORKS
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.calibration.from_training.response_curves import format_slowdowns
from rehearsal.calibration.from_training.site_fit import SiteFit
from rehearsal.calibration.network_record import iter_larger_nic_counts
from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.prediction.intervals.sensitivity import get_link_parameter
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.units import Ratio

_MIN_NETWORK_SHARE: Ratio = 0.1  # of a step; below it, the fitted rate is mostly the prior's
_MAX_OFFSET = 0.15  # in log time; a run with more of its own may have any network
_MAX_MEASURED_DEVIATION = 0.2
_END_DEVIATIONS = 1.645  # of a 90 % range
_LINE_RATE_MARGIN: Ratio = 1.1  # of a step time, before another NIC is needed
_PATTERNS = {"all-reduce": "all-reduce", "all-gather": "all-gather", "reduce-scatter": "all-gather"}


def without_rate(network: MeasuredNetwork) -> MeasuredNetwork:
    """Return a run's network without what a fit has derived."""
    return network.with_derived(is_absolute=False, rate=None, size=None, time_range=(1.0, 1.0))


def add_needed_nics(runs: Sequence[MeasuredTimes]) -> list[MeasuredNetwork | None]:
    """Return each run's network, with more NICs if the assumed ones cannot carry the largest."""
    networks = [run.record.network for run in runs]
    timed = [run for run in runs if run.noise[0] < inf and not run.plan.source.rollout]
    spanning = [run for run in timed if run.record.network and count_sites(run.plan.cluster) == 1]
    if not spanning:
        return networks
    largest = max(spanning, key=lambda run: run.plan.cluster.nodes)
    # Whatever speeds up the runs on one node is not the network.
    local = [run.measured[0] / run.predict()[0] for run in timed if not run.record.network]
    count = _count_needed_nics(largest, geometric_mean(local or [1.0]))
    return [
        network.with_derived(nics_per_node=count)
        if count and network and run.plan.cluster.network == largest.plan.cluster.network
        else network
        for run, network in zip(runs, networks, strict=True)
    ]


def _count_needed_nics(run: MeasuredTimes, local_factor: Ratio) -> int | None:
    """Return the fewest NICs that reach a run's time at their line rate; None to keep its own."""
    assert run.record.network is not None
    if run.predict()[0] * min(local_factor, 1.0) < run.measured[0] and local_factor <= 1:
        return None
    cluster = run.plan.built_cluster
    line_rate = cluster.nics_per_node * cluster.network.bandwidth
    slowdowns = {"compute": local_factor, "host": local_factor}
    slowdowns[_get_link_name(run)] = node_bandwidth(cluster, run.plan.profile) / line_rate
    fastest = format_slowdowns(run.plan, slowdowns)
    for count in (None, *iter_larger_nic_counts(run.record.network)):
        changes = {**fastest, NICS_KEY: count} if count else fastest
        if run.predict(changes)[0] < _LINE_RATE_MARGIN * run.measured[0]:
            return count
    return None


def iter_fitted_networks(
    runs: Sequence[MeasuredTimes], fit: SiteFit
) -> Iterator[MeasuredNetwork | None]:
    """Yield the network of each run, which has an absolute rate if the run depends on it."""
    # The factor of such runs is a share of several line rates.
    has_other_cables = any(map(_has_other_cables, runs))
    for run, slopes, offset in zip(runs, fit.slopes, fit.offsets, strict=True):
        network = run.record.network
        name = _get_link_name(run)
        if network is None or run.plan.source.rollout or name not in NETWORKS:
            yield network
            continue
        deviation = fit.deviations.get(name, 0.0)
        if deviation > _MAX_MEASURED_DEVIATION:
            end = exp(_END_DEVIATIONS * min(deviation, 1.0))
            network = network.with_derived(time_range=(round(1 / end, 3), round(end, 3)))
        is_shown = slopes.get(name, 0.0) >= _MIN_NETWORK_SHARE and abs(offset) < _MAX_OFFSET
        yield _with_rate(network, run, fit) if is_shown and not has_other_cables else network


def _get_link_name(run: MeasuredTimes) -> str:
    return get_link_parameter(run.plan.built_cluster.network).removeprefix("site.")


def _has_other_cables(run: MeasuredTimes) -> bool:
    cluster = run.plan.cluster
    return count_sites(cluster) > 1 or bool(cluster.network and cluster.network.has_own_graph)


def _with_rate(network: MeasuredNetwork, run: MeasuredTimes, fit: SiteFit) -> MeasuredNetwork:
    """Return a run's network with its fitted rate, and the collective that has shown it."""
    plan = vary_plan(run.plan, format_slowdowns(run.plan, fit.slowdowns))
    rate = node_bandwidth(plan.built_cluster, plan.profile) / nodes_per_domain(plan.cluster)
    network = network.with_derived(is_absolute=True, rate=float(f"{rate:.3g}"))
    messages, _ = run.prediction.messages
    longest = max(messages, key=lambda stats: stats.alone_s).kind
    if longest.ranks < plan.world_size or longest.op not in _PATTERNS:
        return network
    return network.with_derived(pattern=_PATTERNS[longest.op], size=float(round(longest.bytes)))
