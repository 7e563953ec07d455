"""The network of a plan: its topology graph, its sites, and where nodes and workers are placed.

Start with `cluster_graph.py`. It joins the graph within a node (`intra_node_graph.py`) to the one
between nodes (`inter_node_graph.py`), whose routes come from `routed_graph.py`. The generators of
all graphs are in `topologies/graphs/`.

`node_placement.py` decides which host each node gets, by the rule in `cluster.network.placement`.
`sites.py` does the same for data centres, and `worker_layout.py` for the workers of relaxed
schemes.
"""
