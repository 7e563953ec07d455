"""Predictions of a plan: step time, memory, intervals, cost and sweeps."""
