"""Benchmark the kernels and links of this machine."""
