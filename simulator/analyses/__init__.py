"""Analyses that run many predictions: search, scaling, comparison, convergence."""
