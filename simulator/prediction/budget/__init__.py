"""What a whole run takes, beyond its steps: days, money, energy and failures."""

from rehearsal.simulator.prediction.budget.cost import RunCost, run_cost

__all__ = ["RunCost", "run_cost"]
