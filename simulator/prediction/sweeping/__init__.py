"""Sweeps of many predictions, run in parallel and cached on disk."""
