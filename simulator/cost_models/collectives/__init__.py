"""Collective algorithms: the cost and the message schedule of each."""

from rehearsal.simulator.cost_models.collectives.algorithm import (
    CollectiveAlgorithm,
    CollectivePattern,
)
from rehearsal.simulator.cost_models.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cost_models.collectives.options import DEFAULT_OPTIONS, CollectiveOptions

__all__ = [
    "COLLECTIVE_ALGORITHMS",
    "DEFAULT_OPTIONS",
    "CollectiveAlgorithm",
    "CollectiveOptions",
    "CollectivePattern",
]
