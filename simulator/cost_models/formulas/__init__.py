"""Closed-form cost formulas, each with its assumptions and its source."""
