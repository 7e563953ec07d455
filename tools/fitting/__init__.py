"""Fit the constants of calibration profiles to measurements.

Start with `joint.py`, which fits the software and site parameters that all GPUs share.
`microbenchmarks/` fits the kernel rates of all GPU architectures, and `rl_software.py` fits RL.
`kernels.py`, `convolutions.py` and `links.py` each fit a part of one named profile.
`intervals.py`, `ratio_ranges.py` and `after_calibration.py` turn the remaining errors into
intervals and scores.
"""
