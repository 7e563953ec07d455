"""The GPUs and nodes of a plan, and the links within a node.

Start with `cluster_builder.py`, which applies a plan's overrides to the data sheets in
`topologies/`. The other modules handle nodes that are not a plain NVSwitch box: PCIe hosts, GPUs
without peer-to-peer access, NVLink racks, stragglers and topology files.
"""
