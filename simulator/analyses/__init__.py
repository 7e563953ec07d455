"""Analyses that run many predictions: search, scaling, comparison, convergence.

Each command has a subpackage: `search/`, `scaling/`, `comparing/`, `learning/`, `exploring/`, and
`traces/` for the comparison with a profiler trace. The modules at this level hold what several of
them share, such as table columns (`point_columns.py`) and limits (`limits.py`). Start with
`scaling/entry_point.py`, whose sweeps the search builds on.
"""
