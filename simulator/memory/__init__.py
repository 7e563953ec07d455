"""Predict the peak memory per GPU, its breakdown, and the risk of running out of memory."""
