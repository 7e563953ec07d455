"""Predict a single collective, as nccl-tests would measure it.

`plan.py` declares such a plan. Start with `result.py`, which takes the time from
`non_blocking_prediction.py` or, on a graph, from `topology_prediction.py`.
"""
