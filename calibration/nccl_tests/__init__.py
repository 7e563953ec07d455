"""Fit link constants to nccl-tests logs."""
