"""Fit `rehearsal.simulator.profiles.kernel_rates` to microbenchmarks.

The fit needs extracts of the sources, most of which are not shipped.
`simulate score calibration/components` gives the errors on the shipped samples.

Start with `fit_rates.py`. Modules such as `gemm.py` and `attention.py` turn one component's
benchmarks into fit problems. `problem.py` solves them, with a soft L1 loss on log time.

Limits: AMD's rates are those of ROCm 6.4 and later. No benchmark covers fp32 on AMD, FP8 grouped
GEMMs, LoRA on experts, or scans on AMD.
"""
