"""Emulate a cluster network on one machine, with real processes and real TCP.

Every host and switch is a network namespace. Every cable is a veth pair, shaped to the cable's
bandwidth in both directions. Root is not required.
"""
