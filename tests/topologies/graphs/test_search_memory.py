"""Memory of a search grows with links, not with links times destinations."""

import tracemalloc
from dataclasses import replace

import numpy as np

from rehearsal.topologies.graphs.routes import routes
from rehearsal.topologies.graphs.switched import leaf_spine


def test_many_destinations_of_a_dense_network_are_searched_in_parts():
    network = leaf_spine(leaves=96, hosts_per_leaf=8, spines=96, bandwidth=1e9, latency=1e-6)
    network = replace(network, layout=None)
    hosts = np.arange(network.num_hosts)
    pairs = np.stack([hosts, np.roll(hosts, 8)], axis=1)  # each to the next leaf
    tracemalloc.start()
    found = routes(network, pairs, paths="up-down", spread="one")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert np.all(np.diff(found.start) == 4)
    assert peak < 300e6  # all at once take 560 MB
