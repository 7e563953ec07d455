"""Measure the host time of transformer blocks in real library code, and fit its constants."""
