"""Collective algorithms: the cost and the message schedule of each."""

from rehearsal.simulator.cost_models.collectives.algorithm import (
    CollectiveAlgorithm,
    CollectivePattern,
)
from rehearsal.simulator.cost_models.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.cost_models.collectives.table import COLLECTIVE_ALGORITHMS

__all__ = [
    "COLLECTIVE_ALGORITHMS",
    "DEFAULT_OPTIONS",
    "CollectiveAlgorithm",
    "CollectiveOptions",
    "CollectivePattern",
]
