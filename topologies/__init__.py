"""Hardware: the data sheets of devices and links, and the graphs of nodes and networks.

Start with `hardware.py`, which defines devices, links and clusters. `catalogue.py` looks up their
data sheets in `catalogue/`. What the hardware achieves in practice is in `simulator/profiles/`.

`graphs/` builds and routes networks, `node_files/` reads the topology of a node, and
`cluster_graph.py` joins nodes and network.
"""
