"""Lower one layer to its kernels, saved activations and collectives.

Start with `layer_passes.py`. Most other modules add one feature to its passes, such as
`tensor_parallel.py`, `context_parallel.py`, `expert_parallel.py` or `offload.py`.
"""
