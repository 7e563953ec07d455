"""Thresholds: the value of a numeric key at which the answer of a sweep or search changes."""
