"""Network contention: max-min fair rates, a fluid simulation and ring orders.

This package knows links and bytes, but no plans. In this example, two flows share link 0, which
carries 10 B/s. The second also crosses link 1, which limits it to 2 B/s, so the first gets the
other 8 B/s. When the second ends after 1 s, the first sends its remaining 20 B at the full rate:

>>> from rehearsal.simulator.engines.clock import Clock
>>> clock = Clock()
>>> network = FluidNetwork(clock, bandwidth=[10.0, 2.0])
>>> first = network.start(links=[0], sizes=28.0)
>>> second = network.start(links=[0, 1], sizes=2.0)
>>> clock.run()
>>> first.value, second.value  # the end times
(3.0, 1.0)

Start with `fluid.py`, and `fair_rates.py` for the rule by which links are shared. `traffic.py` runs
the rounds of a collective on such a network: as a few flows (`collective_phases.py`) or message by
message (`per_message_simulation.py`). The modules named after solvers are faster ways to get the
same rates.
"""

from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.ring_order import RingOrder, best_ring_order, ring_load
from rehearsal.simulator.engines.network.router import Router
from rehearsal.simulator.engines.network.traffic import CpuCost, Traffic

__all__ = [
    "CpuCost",
    "FluidNetwork",
    "RingOrder",
    "Router",
    "Traffic",
    "best_ring_order",
    "ring_load",
]
