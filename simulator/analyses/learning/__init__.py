"""Learning: what relaxed synchronisation does to convergence, in simulated time.

A run notes when workers read and change parameters. Here the same happens to those of
a small problem, with real gradients, so that each is computed with the parameters that
its worker had at that moment.
"""

from rehearsal.simulator.analyses.learning.comparison import Learning
from rehearsal.simulator.analyses.learning.learn import learn
from rehearsal.simulator.analyses.learning.task import Hyperparameters

__all__ = ["Hyperparameters", "Learning", "learn"]
