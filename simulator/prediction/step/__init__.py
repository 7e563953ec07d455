"""Predict one training step: partition, schedule, op timings and steady state."""
