"""Decide which runs have measured the rate of their network."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.calibration.from_training.causes import NETWORK
from rehearsal.calibration.from_training.posterior import cause_direction
from rehearsal.calibration.from_training.responses import Response, parameter_values_at
from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.prediction.intervals.sensitivity import profile_with_parameters
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.effective_link_rates import weigh_site_losses
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio

# Below this share of a step, the fitted rate is mostly the prior's.
_MIN_NETWORK_SHARE: Ratio = 0.1
_PATTERNS = {"all-reduce": "all-reduce", "all-gather": "all-gather", "reduce-scatter": "all-gather"}


def record_measured_networks(
    responses: Sequence[Response], position: FloatArray
) -> list[MeasuredNetwork | None]:
    """Return the network of each run, which is absolute if the fitted step depends on it."""
    # The factors of such runs were fitted as shares of several line rates.
    has_other_cables = any(map(_has_other_cables, responses))
    networks = []
    for response in responses:
        network = response.measurement.network if response.measurement else None
        if network:
            network = network.with_derived(
                is_absolute=False, rate=None, size=None, slowdown=1.0, time_range=(1.0, 1.0)
            )
            is_shown = compute_network_share(response, position) >= _MIN_NETWORK_SHARE
            if is_shown and not has_other_cables:
                values = parameter_values_at(position, response.prior_values)
                network = with_fitted_rate(network, response, values)
        networks.append(network)
    return networks


def _has_other_cables(response: Response) -> bool:
    cluster = response.plan.cluster
    return count_sites(cluster) > 1 or bool(cluster.network and cluster.network.has_own_graph)


def compute_network_share(response: Response, position: FloatArray) -> Ratio:
    """Return the slope of the log step time in the log of the network's time per byte."""
    slope = float(response.slopes(position)[0] @ cause_direction(NETWORK))
    link = response.plan.built_cluster.network
    if link.uses_sockets:
        return slope
    # On a slow link, `site.network` applies only in part.
    return slope / weigh_site_losses(link, response.plan.profile)


def with_fitted_rate(
    network: MeasuredNetwork, response: Response, values: ParameterValues
) -> MeasuredNetwork:
    """Return a run's network with its fitted rate, and the collective that has shown it."""
    plan = response.plan
    profile = profile_with_parameters(plan, values, follows_runs=False)
    rate = node_bandwidth(plan.built_cluster, profile) / nodes_per_domain(plan.cluster)
    network = network.with_derived(is_absolute=True, rate=float(f"{rate:.3g}"))
    messages, _ = response.prediction.messages
    longest = max(messages, key=lambda stats: stats.alone_s).kind
    if longest.ranks < plan.world_size or longest.op not in _PATTERNS:
        return network
    return network.with_derived(pattern=_PATTERNS[longest.op], size=float(round(longest.bytes)))
