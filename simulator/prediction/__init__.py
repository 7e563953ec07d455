"""Predict a plan's step time, memory, intervals and cost, alone or in sweeps.

Start with `predict.py`. It takes a plan whose defaults `resolve.py` has chosen, and passes it to
`step/` for a synchronous step, to `workers/` for workers that drift apart, or to `rollout/` for RL.
`results/` holds what they return. On a topology graph, `placement/` gives each node its host.

`intervals/`, `assumptions/` and `training_run/` add to a prediction on demand, and `sweeping/` runs
many.
"""
