"""The network of a plan: its topology graph, its sites, and where its workers are.

Start with `cluster_graph.py`. It joins the graph within a node (`intra_node_graph.py`) to the one
between nodes (`inter_node_graph.py`), whose routes come from `routed_graph.py`. The generators of
all graphs are in `topologies/graphs/`.

`sites.py` decides at which data centre each node is, and `worker_layout.py` on which nodes the
workers of relaxed schemes are.
"""
