"""The duration, cost, energy and failures of a whole training run."""

from rehearsal.simulator.prediction.budget.run_cost import RunCost, estimate_run_cost

__all__ = ["RunCost", "estimate_run_cost"]
