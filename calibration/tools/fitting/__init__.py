"""Fit the constants of calibration profiles to measurements."""
