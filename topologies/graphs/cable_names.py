"""Tell users what the vertices and cables of a graph are called."""

from __future__ import annotations

import json

import numpy as np

from rehearsal.topologies.graphs.closed_form_routing import ClosRouting, RailRouting
from rehearsal.topologies.graphs.network import Network

_CLOS_TIERS = ("hosts", "leaves", "spines", "cores")
_RAIL_ROLES = {
    "host": "GPUs (node.rail)",
    "server": "switches within nodes",
    "leaf": "leaves (group.rail)",
    "spine": "spines",
}


def list_vertex_names(network: Network) -> list[str]:
    """Return a phrase for each kind of vertex, such as `spines "switch 4" to "switch 11"`."""
    labels_by_role: dict[str, list[str]] = {}
    for role, label in zip(_list_roles(network), network.labels, strict=True):
        labels_by_role.setdefault(role, []).append(label)
    phrases = []
    for role, labels in labels_by_role.items():
        ends = dict.fromkeys([labels[0], labels[-1]])
        phrases.append(f"{role} {' to '.join(map(_quote, ends))}")
    return phrases


def list_example_cables(network: Network) -> list[str]:
    """Return the first cable between each two kinds of vertex, as a plan names it."""
    roles, role = np.unique(_list_roles(network), return_inverse=True)
    ends = np.stack([network.source[::2], network.target[::2]], 1)
    kinds = role[ends].min(1) * len(roles) + role[ends].max(1)
    first_cables = np.sort(np.unique(kinds, return_index=True)[1])
    return [_quote([network.labels[end] for end in cable]) for cable in ends[first_cables]]


def _list_roles(network: Network) -> list[str]:
    if isinstance(network.layout, RailRouting):
        return [_RAIL_ROLES[label.split()[0]] for label in network.labels]
    if isinstance(network.layout, ClosRouting) and network.layout.spines:
        return [_CLOS_TIERS[level] for level in network.levels]
    return ["hosts"] * network.num_hosts + ["switches"] * network.num_switches


def _quote(value: str | list[str]) -> str:
    return json.dumps(value, ensure_ascii=False)
