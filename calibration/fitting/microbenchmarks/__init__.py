"""Fit `rehearsal.topologies.kernel_rates` to microbenchmarks."""
