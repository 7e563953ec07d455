"""Predict an RL step: generation, log-probabilities, updates and weight synchronization.

Start with `rollout_prediction.py`. It combines the generators of `generators.py`, the phases of
`trainer.py` and `weight_sync.py`, and the peaks of `memory.py`. The SimPy processes that run these
are in `engines/rollout_schemes.py`.
"""
