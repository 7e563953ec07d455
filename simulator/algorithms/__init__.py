"""The algorithms among which NCCL and cuDNN choose, independent of the training plan.

`collectives/` pairs each collective algorithm's rounds of messages with its closed form from
`formulas/`, and `convolutions/` selects among cuDNN's algorithms. `timing/` applies them to a
plan's hardware.
"""
