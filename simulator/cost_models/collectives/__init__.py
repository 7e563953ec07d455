"""Collectives: for each pattern and algorithm what it costs and what it sends."""

from rehearsal.simulator.cost_models.collectives.algorithm import Algorithm, Pattern
from rehearsal.simulator.cost_models.collectives.options import DEFAULTS, Options
from rehearsal.simulator.cost_models.collectives.table import TABLE

__all__ = ["DEFAULTS", "TABLE", "Algorithm", "Options", "Pattern"]
