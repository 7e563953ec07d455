"""Map a workload's messages onto a network graph.

`mesh` finds the devices that communicate. `traffic_builder` selects their order, algorithm and
links. `routing` does this for every message of a step.
"""
