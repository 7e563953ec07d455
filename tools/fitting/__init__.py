"""Fit the constants of calibration profiles to measurements.

Start with `joint.py`, which fits the software and site parameters that all GPUs share.
`microbenchmarks/` fits the kernel rates of all GPU architectures, and `rl_software.py` fits RL.
`kernels.py`, `convolutions.py` and `links.py` each fit a part of one named profile.
`unknowns/` fits the ranges that the remaining errors give, and `after_calibration.py` scores
calibration.
"""
