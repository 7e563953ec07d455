"""Map a workload's messages onto the devices and links of a network topology.

A `Message` names only a pattern, a mesh axis and a size. This package finds its process groups,
selects an algorithm, orders the ranks and routes each send. In this example, four nodes with one
GPU each are cabled in a ring, and all-reduce 400 B:

>>> from rehearsal import Plan, simulate
>>> from rehearsal.simulator.lowering.message_ops import SentMessage
>>> from rehearsal.simulator.primitives.workload import Message
>>> plan = Plan.from_mapping({
...     "model": {"family": "mlp", "widths": [8, 8]},
...     "batch": {"global": 4},
...     "synchronization": {"algorithm": "ring"},
...     "cluster": {"device": "a100", "nodes": 4, "gpus_per_node": 1},
... }).replace(topology="ring")
>>> routed = simulate(plan).job.routed
>>> gradients = Message("gradients", "all-reduce", axis="data", num_bytes=400)
>>> sent = SentMessage(gradients, tuple(routed.workload.sim_ranks))
>>> layout = routed.builder.message_layout(sent)
>>> layout.algorithm, layout.groups
('ring', ((0, 1, 2, 3),))

Each node sends 2 · 3/4 of the buffer to the next, which leaves the other direction of each cable
idle:

>>> sorted(routed.builder.build_traffic(sent).bytes_on_links().tolist())
[0.0, 0.0, 0.0, 0.0, 600.0, 600.0, 600.0, 600.0]

Start with `workload_routing.py`, which does this for all messages of a step. Its
`traffic_builder.py` takes the groups from `device_groups.py`, the order from `layout_planning.py`
and the routes from `message_routing.py`. The resulting `Traffic` runs in `engines/network/`.
"""
