"""Closed-form cost formulas, each with its assumptions and a citation."""
