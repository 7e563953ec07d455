"""Network contention: max-min fair rates, a fluid simulation and ring orders."""

from rehearsal.simulator.engines.network.fair_rates import Flows, fair_rates
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.ring_order import RingOrder, best_ring_order, ring_load
from rehearsal.simulator.engines.network.router import Router
from rehearsal.simulator.engines.network.traffic import CpuCost, Traffic

__all__ = [
    "CpuCost",
    "Flows",
    "FluidNetwork",
    "RingOrder",
    "Router",
    "Traffic",
    "best_ring_order",
    "fair_rates",
    "ring_load",
]
