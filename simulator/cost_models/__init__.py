"""Closed-form times of kernels and collectives, independent of the training plan."""
