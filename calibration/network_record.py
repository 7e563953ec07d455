"""Describe the network of a measurement, and which of its keys the user stated."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.network_defaults_from_profile import (
    load_measured_networks,
)
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.measured_networks import MIN_PLAUSIBLE_SHARE, MeasuredNetwork
from rehearsal.topologies import catalogue

_MAX_INFERRED_NICS = 8  # if a measurement needs more, it is the link that is wrong


def describe_network(cluster: ClusterSection, stated_keys: Collection[str]) -> MeasuredNetwork:
    """Return the record of a cluster with several nodes."""
    network = cluster.network
    assert network is not None
    device = load_device(cluster.device)
    link = catalogue.get_link(network.link).name
    # The cluster may have taken its defaults from what was stated for an earlier measurement.
    earlier = [
        each for each in load_measured_networks(cluster.profile, device) if each.link == link
    ]
    stated_counts = {each.nics_per_node for each in earlier if each.is_nic_count_stated}
    record = MeasuredNetwork(
        link=link,
        device=device.name,
        nodes=cluster.nodes,
        gpus_per_node=cluster.gpus_per_node,
        nics_per_node=network.nics_per_node,
        is_link_stated=LINK_KEY in stated_keys or any(each.is_link_stated for each in earlier),
        is_nic_count_stated=NICS_KEY in stated_keys or network.nics_per_node in stated_counts,
    )
    return record.with_derived(bandwidth=network.bandwidth, latency=network.latency)


def iter_larger_nic_counts(network: MeasuredNetwork) -> Iterator[int]:
    """Yield the counts to try if the assumed NICs cannot carry what was measured."""
    if network.is_nic_count_stated or network.nics_per_node is None:
        return
    count = 2 * network.nics_per_node
    while count <= _MAX_INFERRED_NICS:
        yield count
        count *= 2


def ask_for_network(network: MeasuredNetwork) -> str:
    """Return a request to state a guessed link or count that is far too fast, if there is one."""
    if not (network.rate and network.nics_per_node):
        return ""
    line_rate = network.bandwidth or catalogue.get_link(network.link).bandwidth
    share = network.rate / (network.nics_per_node * line_rate)
    if share >= MIN_PLAUSIBLE_SHARE:
        return ""
    finding = (
        f"the network reaches {100 * share:.2g}% of the assumed {network.nics_per_node} x"
        f" {network.link}"
    )
    if not network.is_line_rate_stated:
        return f"{finding}; name your link with --set {LINK_KEY}=NAME"
    if network.nics_per_node > 1 and not network.is_nic_count_stated:
        return f"{finding}; state nics_per_node, on which NCCL's choice of ring or tree depends"
    return ""
