"""What the memory-bound operators of a model compute, and how many bytes they move.

Start with `elementwise_costs.py`, which has the bytes per element by kernel backend.
`memory_passes.py` describes the access patterns that are slower than streaming.
`elementwise_functions.py` names the functions, so that real runs can execute them.
"""
