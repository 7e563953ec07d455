"""Map a workload's messages onto a network graph.

`mesh` finds the devices that communicate. `rings` orders them, and `traffic_builder` selects their
algorithm and links. `routing` does this for every message of a step.
"""
