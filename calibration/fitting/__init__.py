"""Fit profile constants to measurements."""
