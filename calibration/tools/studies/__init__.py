"""Validation studies on emulated networks: predict, run and save dated results."""
