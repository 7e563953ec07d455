"""Convergence of asynchronous and local-update schemes, in simulated time.

A simulation records when workers read and update parameters. This package replays those events
on a small problem with real gradients. Each gradient is thus computed from the possibly stale
parameters that its worker held at that time.

Start with `learn.py`, and then `replay.py`. `problems/` holds the training problems, and `schemes/`
the update rule of each synchronization scheme. `learning_result.py` is the result.
"""

from rehearsal.simulator.analyses.learning.learn import learn
from rehearsal.simulator.analyses.learning.learning_result import Learning

__all__ = ["Learning", "learn"]
