"""Record and report the network on which collectives were benchmarked."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from rehearsal.calibration.nccl_tests.protocol_fitting import (
    CollectiveSample,
    base_profile_name,
    bottleneck_link,
    is_bandwidth_bound,
    required_line_rate_fraction,
)
from rehearsal.calibration.network_record import describe_network
from rehearsal.simulator.planning.guesses import NICS_KEY
from rehearsal.simulator.planning.tables.profile_networks import list_benchmarked_networks
from rehearsal.simulator.planning.text.overrides import parse_override
from rehearsal.topologies import catalogue
from rehearsal.topologies.measured_networks import MeasuredNetwork
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.profile_schema import NETWORK_PROFILE_FORMAT_VERSION
from rehearsal.topologies.units import Ratio, format_quantity

MAX_LINE_RATE_FRACTION: Ratio = 1.03
"""Above this share of its line rate, the assumed link must be wrong."""

_MIN_PLAUSIBLE_SHARE: Ratio = 0.5  # of a guessed line rate
_MAX_INFERRED_NICS = 8
_MIN_SIZE_SHARE: Ratio = 0.1  # of the largest message, for another collective to show the rate too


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
    network = sample.plan.cluster.network
    assert network is not None
    profile = load_profile(base_profile_name(sample.plan))
    num_nics = network.adapters_per_node
    # NCCL may choose another algorithm for each count, so they are tried one by one.
    while required_line_rate_fraction(sample, profile) > MAX_LINE_RATE_FRACTION:
        num_nics *= 2
        if num_nics > _MAX_INFERRED_NICS:  # it is the link that is wrong
            return 0
        sample = sample._replace(plan=sample.plan.replace({NICS_KEY: num_nics}))
    return num_nics if num_nics > network.adapters_per_node else 0


def record_networks(
    samples: Sequence[CollectiveSample], overrides: Sequence[str]
) -> dict[str, Any]:
    """Return the `format` and `networks` of a profile whose links were fitted to some samples.

    Args:
        overrides: Those of the user, without any that were assumed.
    """
    by_link = defaultdict(list)
    for sample in filter(_crosses_nodes, samples):
        by_link[bottleneck_link(sample.plan).name].append(sample)
    if not by_link:
        return {}
    networks = (_describe_samples(each, _list_keys(overrides)) for each in by_link.values())
    tables = [network.model_dump(exclude_defaults=True) for network in networks]
    return {"format": NETWORK_PROFILE_FORMAT_VERSION, "networks": tables}


def _describe_samples(samples: Sequence[CollectiveSample], keys: set[str]) -> MeasuredNetwork:
    largest = max(samples, key=lambda sample: sample.plan.collective.size)
    size = largest.plan.collective.size
    fastest = min(samples, key=lambda sample: sample.time)
    network = describe_network(largest.plan.cluster, keys).with_derived(
        nodes=max(sample.plan.cluster.nodes for sample in samples), is_absolute=True
    )
    if largest.is_one_rail:  # its cluster is a part of each node
        network = network.with_derived(nics_per_node=None, is_nic_count_stated=False)
    if largest.plan.build_cluster().device.is_cpu:  # the nodes may have any GPUs
        network = network.with_derived(device=None)
    if not is_bandwidth_bound(fastest):
        network = network.with_derived(shortest_time=float(f"{fastest.time:.4g}"))
    collectives = (sample.plan.collective for sample in samples)
    patterns = {each.pattern for each in collectives if each.size >= _MIN_SIZE_SHARE * size}
    if patterns == {"all-reduce"}:
        network = network.with_derived(all_reduce_size=size)
    return network


def report_networks(profile: Profile, report: Callable[[str], None]) -> None:
    """Report the fitted rate between nodes, and what the user should add to it."""
    for network in list_benchmarked_networks(profile):
        if not (network.is_absolute and network.nics_per_node):
            continue
        fit = profile.links[network.link]
        nic_rate = network.bandwidth or catalogue.get_link(network.link).bandwidth
        rate = fit.efficiency * nic_rate * min(fit.nics, network.nics_per_node)
        share = rate / (nic_rate * network.nics_per_node)
        report(f"between nodes: {format_quantity(rate, 'B/s')} per node and direction")
        if share < _MIN_PLAUSIBLE_SHARE and not network.is_line_rate_stated:
            report(
                f"warning: that is {100 * share:.2g}% of the assumed {network.nics_per_node} x"
                f" {network.link}; name your link with --set cluster.network.link=NAME"
            )
        if network.all_reduce_size and network.gpus_per_node != 1:
            report("an all-reduce may run as a tree; for FSDP, add a log of all_gather_perf")


def _crosses_nodes(sample: CollectiveSample) -> bool:
    return sample.plan.build_cluster().num_nodes > 1


def _list_keys(overrides: Sequence[str]) -> set[str]:
    return {parse_override(override).key for override in overrides}
