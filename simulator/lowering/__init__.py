"""Lower a training plan to the compute and communication ops of one step.

Ops have FLOP, bytes and dependencies, but no times. Start with `lower.py`, which emits each
pipeline rank's passes in the order of its schedule. `stage_lowering.py` builds those passes from
the kernels of `layers/`, and `data_parallel/` adds the gradient reductions and the optimizer step.
"""
