"""Benchmark the kernels and links of this machine.

Start with `calibrate.py`. It times kernels (`kernel_sweep.py`) and host overheads
(`host_overheads.py`), and `profile_writer.py` formats the profile. `link_calibration.py` benchmarks
and fits the links. `step_comparison.py` and `plan_validation.py` test a profile on whole steps.
"""
