"""Predictions, compared with real runs on this machine."""
