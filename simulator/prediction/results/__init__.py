"""The results of a simulation: where the time went and what ranks waited for.

`timeline` holds the spans from either engine. `metrics`, `messages`, `utilization` and `links`
derive the reported numbers from them, and `step_prediction` assembles the `Prediction`.
"""
