"""A workload on a graph: where its messages are sent, and what else is on the way.

From `mesh` (which devices send?) over `traffic_builder` (in which order, by which
algorithm, over which links?) to `routing` (every message of a step at its place).
`simulator/prediction/contention.py` runs the step among others.
"""
