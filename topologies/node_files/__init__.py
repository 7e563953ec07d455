"""Parsers for the node topology files that NVIDIA's tools write.

Start with `loader.py`, which accepts either format. `nvidia_smi.py` and `nccl_xml.py` both produce
the `NodeTopology` of `node_topology.py`.
"""
