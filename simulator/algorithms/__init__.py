"""Closed-form times of kernels and collectives, independent of the training plan.

`formulas/` holds the plain functions, each with its assumptions and source. `collectives/` pairs
those of collectives with their message schedules, and `convolutions/` selects among cuDNN's
algorithms. Start with `formulas/collectives.py` and `formulas/kernel_time.py`. `timing/` applies
them to a plan's hardware.
"""
