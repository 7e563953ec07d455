"""Emulate a cluster network on one machine, with real processes and real TCP.

Every host and switch is a network namespace. Every cable is a veth pair, shaped to the cable's
bandwidth in both directions. Root is not required.

Start with `network.py`. `emulated_cluster.py` derives the network from a plan,
`namespace_config.py` turns it into `ip` and `tc` commands, and `supervisor.py` is the process that
owns it. `traffic_shaping.py` sets each cable's rate, burst and queue.
"""
