"""Kernel and link rates from microbenchmarks, as fields of a calibration profile.

Each TOML file in this directory holds the coefficients of one component by device, in SI units. The
microbenchmark fit in `calibration` writes them. A section covers one kind of kernel, and its keys
are fields of `Profile`. A device takes each section from the most similar measured device that has
it, its reference device.

Start with `profile_fields.py`, which combines the components. `references.py` loads the files and
finds the reference devices.

Limits: kernels were timed in isolation, so their slowdown within a step is not included. Only
NVIDIA GPUs since Ampere and AMD Instinct GPUs were measured. Other devices keep their profile's
constants.
"""
