"""Engines that schedule a timed workload, giving each op a start and an end time.

In this example, one rank runs the backward passes of two layers. Each layer's gradients are
all-reduced on a second stream, and the optimizer waits for both:

    time      0        3        6  7           11 12
    compute   |0 back  |1 back  |              |4 |
    network            |2 all-red. |3 all-red. |

>>> from rehearsal.simulator.engines.event import simulate_events
>>> from rehearsal.simulator.engines.longest_path import compute_longest_path
>>> from rehearsal.simulator.engines.op_graph import OpGraph
>>> graph = OpGraph(
...     device_time=[3.0, 3.0, 4.0, 4.0, 1.0],
...     successors=[[1, 2], [3], [3], [4], []],  # dependencies, and the order of each stream
...     num_predecessors=[0, 1, 1, 2, 1],
...     ops_by_rank=[[0, 2, 1, 3, 4]],  # the order of the launches, which take no time here
...     ranks=[(0,)] * 5,
...     host_time=[0.0] * 5,
...     end_if_idle=[0.0] * 5,
...     blocks_host=[False] * 5,
... )
>>> simulate_events(graph).end
[3.0, 6.0, 7.0, 11.0, 12.0]
>>> compute_longest_path(graph).end
[3.0, 6.0, 7.0, 11.0, 12.0]

Start with `op_graph.py`, which states the rule that both engines follow and builds such a graph
from a `Workload`. `event.py` is the SimPy engine, and `longest_path.py` the analytical one. On a
topology graph, `routing/` routes the messages, and `shared_network.py` lets them contend in the
flow model of `network/`. `continuous_batching.py` and `rollout_schemes.py` simulate the generation
of RL.
"""
