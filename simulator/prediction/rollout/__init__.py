"""Predict an RL step: generation, log-probabilities, updates and weight synchronization."""
