"""Validate the keys of a single-collective benchmark plan against each other."""

from __future__ import annotations

from collections.abc import Iterator
from typing import get_args

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_choice import UNNAMED_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.plan import check_sections
from rehearsal.simulator.planning.rules.node_topology import check_ring_order
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.section_registry import CollectiveSection
from rehearsal.simulator.timing.collective_estimates import find_algorithms
from rehearsal.simulator.timing.effective_link_rates import get_protocol_fits
from rehearsal.simulator.timing.measured_network_rates import load_cluster_profile

_SEPARATOR = "+"


def validate_collective_plan(
    collective: CollectiveSection, cluster: ClusterSection
) -> list[PlanIssue]:
    """Return all issues in the sections of a collective plan."""
    issues = check_sections({"cluster": cluster})
    for name in ("stragglers", "jitter", "pauses", "slowdowns"):
        if getattr(cluster, name):
            problem = "applies only to training steps, not to a single collective"
            issues.append(PlanIssue(f"cluster.{name}", problem, "remove it"))
    if cluster.has_unequal_nodes and not cluster.stragglers:
        problem = "several GPU types apply only to training steps, not to a single collective"
        issues.append(PlanIssue("cluster.groups", problem, "set device to the slowest instead"))
    issues += _check_names(collective)
    # These checks assume valid names and a valid cluster.
    if not issues:
        issues += _check_ranks(collective, cluster)
        issues += _check_ring_order(collective, cluster)
        issues += _check_protocol(collective, cluster)
    return issues


def parse_patterns(collective: CollectiveSection) -> list[tuple[CollectivePattern, str]]:
    """Parse a benchmark plan's collectives into the `(pattern, algorithm)` pairs to run."""
    patterns = _split_names(collective.pattern)
    algorithms = _split_names(collective.algorithm)
    if len(algorithms) == 1:
        algorithms *= len(patterns)
    return list(zip(patterns, algorithms, strict=True))  # type: ignore[arg-type]  # checked


def collective_options(collective: CollectiveSection, cluster: ClusterSection) -> CollectiveOptions:
    """Return the ranks per node and server count that a benchmark plan's collective uses."""
    gpus_per_node = cluster.gpus_per_node
    num_ranks = collective.ranks or cluster.num_devices
    return CollectiveOptions(
        per_node=gpus_per_node if num_ranks % gpus_per_node == 0 else 1,
        num_servers=collective.servers,
        is_colocated=True,
    )


def _split_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(_SEPARATOR)]


def _check_names(collective: CollectiveSection) -> Iterator[PlanIssue]:
    patterns = _split_names(collective.pattern)
    algorithms = _split_names(collective.algorithm)
    valid_patterns = get_args(CollectivePattern)
    unknown_patterns = [pattern for pattern in patterns if pattern not in valid_patterns]
    for pattern in unknown_patterns:
        hint = format_choices(pattern, valid_patterns)
        yield PlanIssue("collective.pattern", f"unknown pattern {format_value(pattern)}", hint)
    if unknown_patterns or collective.algorithm.strip() in UNNAMED_ALGORITHMS:
        return
    if len(algorithms) != len(patterns):
        problem = f"lists {len(algorithms)} algorithms instead of {len(patterns)}"
        hint = "give one algorithm per pattern, joined by ' + ', or remove the key"
        yield PlanIssue("collective.algorithm", problem, hint)
        return
    for pattern, algorithm in zip(patterns, algorithms, strict=True):
        names = [name for its_pattern, name in COLLECTIVE_ALGORITHMS if its_pattern == pattern]
        valid_algorithms = [*sorted(UNNAMED_ALGORITHMS), *names]
        if algorithm not in valid_algorithms:
            problem = f"unknown {pattern} algorithm {format_value(algorithm)}"
            yield PlanIssue(
                "collective.algorithm", problem, format_choices(algorithm, valid_algorithms)
            )


def _check_ranks(collective: CollectiveSection, cluster: ClusterSection) -> Iterator[PlanIssue]:
    num_devices = cluster.num_devices
    num_ranks = collective.ranks or num_devices
    if num_ranks > num_devices:
        problem = f"{num_ranks} ranks exceed the {num_devices} devices of the cluster"
        yield PlanIssue("collective.ranks", problem, "add nodes, or use fewer ranks")
        return
    if (collective.servers or 0) > num_ranks:
        problem = f"{collective.servers} servers exceed the {num_ranks} ranks"
        yield PlanIssue("collective.servers", problem, "use at most one server per rank")
        return
    options = collective_options(collective, cluster)
    for pattern, algorithm in parse_patterns(collective):
        algorithms = find_algorithms(pattern, algorithm)
        reasons = [candidate.unsupported_reason(num_ranks, options) for candidate in algorithms]
        if all(reasons):
            hint = "choose another algorithm, or 'auto'"
            yield PlanIssue("collective.algorithm", reasons[0], hint)


def _check_ring_order(
    collective: CollectiveSection, cluster: ClusterSection
) -> Iterator[PlanIssue]:
    order = collective.ring_order
    if order != "auto" and not cluster.has_graph:
        problem = 'has no effect, because topology = "switch" is non-blocking'
        related_keys = ("cluster.network.topology",)
        yield PlanIssue("collective.ring_order", problem, "remove it", related_keys=related_keys)
    yield from check_ring_order(order, cluster.nodes, "collective")


def _check_protocol(collective: CollectiveSection, cluster: ClusterSection) -> Iterator[PlanIssue]:
    if collective.protocol is None:
        return
    hardware = build_cluster(cluster)
    profile = load_cluster_profile(cluster)
    num_ranks = collective.ranks or cluster.num_devices
    link = hardware.network if num_ranks > cluster.gpus_per_node else hardware.fabric
    protocols = [fit.protocol for fit in get_protocol_fits(link, profile)]
    if cluster.has_graph and collective.protocol in protocols[1:]:
        problem = f"a topology graph supports only protocol {protocols[0]} on {link.name}"
        yield PlanIssue("collective.protocol", problem, "remove it")
    if collective.protocol not in protocols:
        problem = f"no protocol {format_value(collective.protocol)} is known for {link.name}"
        hint = format_choices(collective.protocol, protocols)
        yield PlanIssue("collective.protocol", problem, hint)
