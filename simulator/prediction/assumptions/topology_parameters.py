"""List and describe the topology parameters that were derived from the number of nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from rehearsal.simulator.planning.network.sites import list_site_clusters
from rehearsal.simulator.planning.network.topology_defaults import (
    TopologyParameters,
    count_host_nics,
    derive_topology_parameters,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.prediction.assumptions.record import Assumption

_BySize = dict[int, TopologyParameters]
"""Derived parameters by the number of nodes at a site."""


def iter_topology_defaults(cluster: ClusterSection) -> Iterator[Assumption]:
    """Yield each derived parameter; its value is that of the largest site."""
    for (topology, names), by_size in _derive_by_topology(cluster).items():
        for name in names:
            description = _describe(topology, (name,), by_size)
            value = by_size[max(by_size)][name]
            yield Assumption(f"cluster.network.{name}", value, "hardware", description)
    yield from _iter_duplex_cables(cluster)


def describe_topology_defaults(*clusters: ClusterSection) -> list[str]:
    """Describe the derived parameters of clusters, with one phrase for each topology."""
    phrases = [_describe(*key, by_size) for key, by_size in _derive_by_topology(*clusters).items()]
    cables = (each.description for cluster in clusters for each in _iter_duplex_cables(cluster))
    return [*phrases, *dict.fromkeys(cables)]


def _iter_duplex_cables(cluster: ClusterSection) -> Iterator[Assumption]:
    """Yield an assumption if the arrows of a graph file are read as cables."""
    if cluster.nodes > 1 and (path := cluster.network and cluster.network.file):
        from rehearsal.topologies.graphs.network_file_loader import ignores_arrows  # noqa: PLC0415 - NumPy

        if ignores_arrows(path):
            description = f"each directed edge of {Path(path).name} is a duplex cable"
            yield Assumption("cluster.network.file", path, "hardware", description)


def _derive_by_topology(*clusters: ClusterSection) -> dict[tuple[str, tuple[str, ...]], _BySize]:
    """Return the derived parameters by topology and by their names."""
    derived: dict[tuple[str, tuple[str, ...]], _BySize] = {}
    for site in (site for cluster in clusters for site in list_site_clusters(cluster)):
        network = site.network
        if network is None or site.nodes == 1:
            continue
        if values := derive_topology_parameters(
            network, site.nodes, count_host_nics(site, network)
        ):
            derived.setdefault((network.topology, tuple(values)), {})[site.nodes] = values
    return derived


def _describe(topology: str, names: tuple[str, ...], by_size: _BySize) -> str:
    """Describe parameters, as in `leaf-spine of 8 / 16 nodes with leaves = 2 / 4`."""
    sizes = sorted(by_size)
    settings = (
        f"{name} = {' / '.join(toml_value(by_size[size][name]) for size in sizes)}"
        for name in names
    )
    return f"{topology} of {' / '.join(map(str, sizes))} nodes with {', '.join(settings)}"
