"""Record and report the network on which collectives were benchmarked."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rehearsal.calibration.nccl_tests.collective_sample import CollectiveSample
from rehearsal.calibration.nccl_tests.hidden_nics import estimate_nic_speed
from rehearsal.calibration.nccl_tests.protocol_fitting import (
    base_profile_name,
    bottleneck_link,
    find_rate_sample,
    is_bandwidth_bound,
    required_line_rate_fraction,
    with_links,
)
from rehearsal.calibration.network_record import (
    ask_for_network,
    describe_network,
    iter_larger_nic_counts,
)
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.sections.network_defaults_from_profile import (
    list_benchmarked_networks,
)
from rehearsal.simulator.planning.text.overrides import parse_override
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.profile import LinkFit, Profile, split_fit_name
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.units import Ratio, format_quantity

MAX_LINE_RATE_FRACTION: Ratio = 1.03
"""Above this share of its line rate, the assumed link must be wrong."""


def with_enough_nics(
    samples: Sequence[CollectiveSample], overrides: Sequence[str]
) -> list[CollectiveSample]:
    """Return the samples with more NICs, if the assumed number cannot carry what was measured."""
    whole_nodes = [each for each in samples if _crosses_nodes(each) and not each.is_one_rail]
    if not whole_nodes or NICS_KEY in _list_keys(overrides):
        return list(samples)
    by_size = sorted(whole_nodes, key=lambda sample: sample.plan.collective.size)
    largest = {sample.plan.collective.pattern: sample for sample in by_size}
    num_nics = max(map(_count_missing_nics, largest.values()))
    if not num_nics:
        return list(samples)
    changed = {id(each): each.plan.replace({NICS_KEY: num_nics}) for each in whole_nodes}
    return [each._replace(plan=changed.get(id(each), each.plan)) for each in samples]


def _count_missing_nics(sample: CollectiveSample) -> int:
    """Return the NICs that a sample needs if it has too few, and else 0."""
    profile = load_profile(base_profile_name(sample.plan))
    if required_line_rate_fraction(sample, profile) <= MAX_LINE_RATE_FRACTION:
        return 0
    # NCCL may choose another algorithm for each count, so they are tried one by one.
    for num_nics in iter_larger_nic_counts(describe_network(sample.plan.cluster, ())):
        larger = sample._replace(plan=sample.plan.replace({NICS_KEY: num_nics}))
        if required_line_rate_fraction(larger, profile) <= MAX_LINE_RATE_FRACTION:
            return num_nics
    return 0


def record_networks(
    samples: Sequence[CollectiveSample], overrides: Sequence[str], links: Mapping[str, LinkFit]
) -> dict[str, Any]:
    """Return the `format` and `networks` of a profile whose links were fitted to some samples.

    Args:
        overrides: Those of the user, without any that were assumed.
        links: The fitted ones.
    """
    by_link = defaultdict(list)
    for sample in filter(_crosses_nodes, samples):
        by_link[bottleneck_link(sample.plan).name].append(sample)
    peer_links = _describe_peer_links(samples, links)
    if not (by_link or peer_links):
        return {}
    # The network was fitted on top of the links within nodes.
    fabrics = {name: fit for name, fit in links.items() if split_fit_name(name)[0] not in by_link}
    keys = _list_keys(overrides)
    networks = [_describe_samples(each, keys, fabrics) for each in by_link.values()]
    tables = [network.model_dump(exclude_defaults=True) for network in (*networks, *peer_links)]
    return {"networks": tables}


def _describe_peer_links(
    samples: Sequence[CollectiveSample], links: Mapping[str, LinkFit]
) -> list[MeasuredNetwork]:
    """Return the fitted link within a node, if it had peer-to-peer access that its GPUs lack."""
    for sample in samples:
        cluster = sample.plan.build_cluster()
        link = cluster.fabric
        if link.kind == "pcie" and link.name in links and not cluster.device.peer_to_peer:
            return [MeasuredNetwork(link=link.name, device=cluster.device.name, nodes=1)]
    return []


def _describe_samples(
    samples: Sequence[CollectiveSample], keys: set[str], fabrics: Mapping[str, LinkFit]
) -> MeasuredNetwork:
    largest = find_rate_sample(samples)
    cluster = largest.plan.build_cluster()
    network = describe_network(largest.whole_cluster or largest.plan.cluster, keys)
    profile = load_profile(base_profile_name(largest.plan))
    nics = estimate_nic_speed(samples, with_links(profile, fabrics))
    share = nics.gain * required_line_rate_fraction(largest, profile)
    rate = share * (network.nics_per_node or 1) * cluster.network.bandwidth
    network = network.with_derived(
        nodes=max(sample.plan.cluster.nodes for sample in samples),
        is_absolute=True,
        rate=float(f"{rate:.3g}"),
        nic_rate=cluster.network.bandwidth,
    )
    if nics.is_open:
        network = network.with_derived(time_range=nics.time_range)
    fastest = min(samples, key=lambda sample: sample.time)
    if not is_bandwidth_bound(fastest):
        network = network.with_derived(shortest_time=float(f"{fastest.time:.4g}"))
    if cluster.device.is_cpu:  # Gloo runs no trees, and the nodes may have any GPUs
        return network.with_derived(device=None)
    if largest.plan.collective.pattern == "all-reduce" and not largest.is_one_rail:
        return network.with_derived(size=largest.size)
    return network


def report_networks(profile: Profile, report: Callable[[str], None]) -> None:
    """Report the fitted rate between nodes, and what the user should add to it."""
    for network in list_benchmarked_networks(profile):
        if not (network.nic_rate and network.nics_per_node):
            continue
        fit = profile.links[network.link]
        rate = fit.efficiency * network.nic_rate * min(fit.nics, network.nics_per_node)
        report(f"between nodes: {format_quantity(rate, 'B/s')} per node and direction")
        if request := ask_for_network(network):
            report(f"warning: {request}")
        if network.is_lower_bound:
            report(
                "the link within a node limits this log, so it is only a lower bound on the NICs;"
                " add a log of all_gather_perf, or one of four nodes"
            )
        elif network.size and network.gpus_per_node != 1:
            report("an all-reduce may run as a tree; for FSDP, add a log of all_gather_perf")


def _crosses_nodes(sample: CollectiveSample) -> bool:
    return sample.plan.build_cluster().num_nodes > 1


def _list_keys(overrides: Sequence[str]) -> set[str]:
    return {parse_override(override).key for override in overrides}
