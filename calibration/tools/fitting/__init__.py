"""Fit the constants of calibration profiles to measurements.

Start with `joint.py`, which fits the software and site parameters that all GPUs share.
`profile.py`, `kernels.py`, `convolutions.py` and `links.py` fit single profiles or their parts,
`rl_software.py` fits RL, and `microbenchmarks/` fits kernel rates. `intervals.py`,
`ratio_ranges.py` and `after_calibration.py` turn the remaining errors into intervals and scores.
"""
