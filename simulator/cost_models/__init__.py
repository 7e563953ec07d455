"""Closed-form costs of kernels and collectives. Nothing here reads a plan."""
