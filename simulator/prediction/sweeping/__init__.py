"""Sweeps of many predictions, run in parallel and cached on disk.

Start with `point_evaluation.py`, which turns the settings of a point into the metrics of
`points.py`. `executor.py` spreads the points over processes, and `cache.py` keeps the finished
ones. `ratio_range.py` gives the range of the ratio of two points. The grid and its conclusions
belong to `analyses/scaling/`.
"""
