"""`simulate validate --shrink`: reduce a plan to fit the local hardware.

Start with `shrink_plan.py`, which reduces the ranks and the model; `report.py` runs the result.
With `--network emulated`, `emulated_comparison.py` instead runs the scale models of
`emulated_plan.py`, which keep the ratio of communication to compute.
"""
