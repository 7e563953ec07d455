"""Predict the peak memory per GPU and its breakdown.

`layer_memory` sizes each layer, `pass_memory` and `tracker` follow a rank's schedule, and
`live_tensors` separates allocated from reserved memory. `peak` finds the rank that needs the most.
`oom_risk` compares it with the capacity, and `oom_advice` suggests the cheapest change that fits.
"""
