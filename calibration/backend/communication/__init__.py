"""The process groups and messages that all kinds of parallelism share.

Start with `process_groups.py`, which creates the groups of each mesh axis. `p2p_collectives.py`
runs the simulator's collective algorithms as sends and receives, and `flat_tensors.py` unpacks the
buffers in which many tensors travel together.
"""
