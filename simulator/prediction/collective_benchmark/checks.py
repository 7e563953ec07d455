"""How the keys of a plan of one collective have to fit together."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import get_args

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.cost_models.collectives.options import Options
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.hardware import build_cluster
from rehearsal.simulator.planning.rules.checks import faults_between
from rehearsal.simulator.planning.rules.node import order_faults
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.index import CollectiveSection
from rehearsal.simulator.planning.tables.section import Section
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.simulator.planning.text.hints import choices
from rehearsal.simulator.pricing.link_fits import link_fits
from rehearsal.simulator.pricing.textbook import AUTO, candidates
from rehearsal.topologies.profile_file import load_profile

_JOIN = "+"


def collective_faults(sections: Mapping[str, Section | str]) -> list[Fault]:
    """Faults in a plan of one collective, all at once."""
    cluster, collective = sections["cluster"], sections["collective"]
    assert isinstance(cluster, ClusterSection)
    assert isinstance(collective, CollectiveSection)
    found = faults_between({"cluster": cluster})
    for name in ("stragglers", "jitter", "pauses"):
        if getattr(cluster, name):
            problem = "applies only to training steps, not to a single collective"
            found.append(Fault(f"cluster.{name}", problem, "remove it"))
    found += _name_faults(collective)
    if not found:
        found += _rank_faults(collective, cluster)
        found += _order_faults(collective, cluster)
        found += _protocol_faults(collective, cluster)
    return found


def parts(collective: CollectiveSection) -> list[tuple[Pattern, str]]:
    """Patterns that run in a row, each with its algorithm."""
    patterns = _words(collective.pattern)
    algorithms = _words(collective.algorithm)
    if algorithms == [AUTO]:
        algorithms *= len(patterns)
    return list(zip(patterns, algorithms, strict=True))  # type: ignore[arg-type]  # checked


def options_of(collective: CollectiveSection, cluster: ClusterSection) -> Options:
    """Choices within algorithms that a plan makes."""
    per_node = cluster.devices_per_node
    ranks = collective.ranks or cluster.num_devices
    return Options(
        per_node=per_node if ranks % per_node == 0 else 1,
        num_servers=collective.servers,
        is_colocated=True,
    )


def _words(text: str) -> list[str]:
    return [word.strip() for word in text.split(_JOIN)]


def _name_faults(collective: CollectiveSection) -> Iterator[Fault]:
    patterns, algorithms = _words(collective.pattern), _words(collective.algorithm)
    known = get_args(Pattern)
    wrong = [pattern for pattern in patterns if pattern not in known]
    for pattern in wrong:
        remedy = choices(pattern, known)
        yield Fault("collective.pattern", f"unknown pattern {shown(pattern)}", remedy)
    if wrong or algorithms == [AUTO]:
        return
    if len(algorithms) != len(patterns):
        problem = f"lists {len(algorithms)} algorithms instead of {len(patterns)}"
        remedy = "give one algorithm per pattern, joined by ' + ', or remove the key"
        yield Fault("collective.algorithm", problem, remedy)
        return
    for pattern, algorithm in zip(patterns, algorithms, strict=True):
        names = [AUTO, *(name for kind, name in TABLE if kind == pattern)]
        if algorithm not in names:
            problem = f"unknown {pattern} algorithm {shown(algorithm)}"
            yield Fault("collective.algorithm", problem, choices(algorithm, names))


def _rank_faults(collective: CollectiveSection, cluster: ClusterSection) -> Iterator[Fault]:
    devices = cluster.num_devices
    ranks = collective.ranks or devices
    if ranks > devices:
        problem = f"{ranks} ranks exceed the {devices} devices of the cluster"
        yield Fault("collective.ranks", problem, "add nodes, or use fewer ranks")
        return
    if (collective.servers or 0) > ranks:
        problem = f"{collective.servers} servers exceed the {ranks} ranks"
        yield Fault("collective.servers", problem, "use at most one server per rank")
        return
    options = options_of(collective, cluster)
    for pattern, algorithm in parts(collective):
        rows = candidates(pattern, algorithm)
        why = [row.allows(ranks, options) for row in rows]
        if all(why):
            yield Fault("collective.algorithm", why[0], "choose another algorithm, or 'auto'")


def _order_faults(collective: CollectiveSection, cluster: ClusterSection) -> Iterator[Fault]:
    order = collective.ring_order
    if order != "auto" and not cluster.has_graph:
        problem = 'has no effect, because topology = "switch" is non-blocking'
        involves = ("cluster.network.topology",)
        yield Fault("collective.ring_order", problem, "remove it", involves=involves)
    yield from order_faults(order, cluster.nodes, "collective")


def _protocol_faults(collective: CollectiveSection, cluster: ClusterSection) -> Iterator[Fault]:
    if collective.protocol is None:
        return
    built = build_cluster(cluster)
    profile = load_profile(cluster.profile or built.device.profile)
    ranks = collective.ranks or cluster.num_devices
    link = built.network if ranks > cluster.devices_per_node else built.fabric
    known = [fit.protocol for fit in link_fits(link, profile)]
    if cluster.has_graph and collective.protocol in known[1:]:
        problem = f"a topology graph supports only protocol {known[0]} on {link.name}"
        yield Fault("collective.protocol", problem, "remove it")
    if collective.protocol not in known:
        problem = f"no protocol {shown(collective.protocol)} is known for {link.name}"
        remedy = choices(collective.protocol, known)
        yield Fault("collective.protocol", problem, remedy)
