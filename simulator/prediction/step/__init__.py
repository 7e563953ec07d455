"""Predict one training step: partition, schedule, op timings and steady state.

Start with `job.py`, which builds the timed ops from the stages of `partitioning.py` and the cost
model of `cost_model_builder.py`. `simulated_step.py` runs them on an engine. A step with many
micro-batches is extrapolated from a short one, in `steady_state.py`.
"""
