"""The memory of a route search grows with links, not links times destinations."""

import tracemalloc
from dataclasses import replace

import numpy as np

from rehearsal.topologies.graphs.routing import compute_routes
from rehearsal.topologies.graphs.switched_networks import leaf_spine


def test_route_search_batches_destinations_to_bound_memory():
    network = leaf_spine(leaves=96, hosts_per_leaf=8, spines=96, bandwidth=1e9, latency=1e-6)
    network = replace(network, layout=None)
    hosts = np.arange(network.num_hosts)
    pairs = np.stack([hosts, np.roll(hosts, 8)], axis=1)  # each to the next leaf
    tracemalloc.start()
    routes = compute_routes(network, pairs, paths="up-down", spread="one")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert np.all(np.diff(routes.offsets) == 4)
    assert peak < 300e6  # without batching: 560 MB
