"""Validation rules that involve several keys of a plan."""
