"""The duration, cost, energy and failures of a whole training run.

Start with `run_cost.py`, which extends one step to the length in `[run]`, with the rates of
`price_and_power.py` and the lost time of `failures.py`.
"""
