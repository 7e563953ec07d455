"""The results of a simulation: where the time went and what ranks waited for.

`timeline` holds the start and end of every op, from which the other modules derive the reported
numbers. `step_prediction` assembles the `Prediction`.
"""
