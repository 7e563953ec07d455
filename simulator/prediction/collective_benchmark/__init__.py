"""Predict a single collective, as nccl-tests would measure it."""
