"""One module per kind of parallelism, built on torch's own where that exists.

Start with `ddp.py` and `fsdp.py`. The other main modules are `zero.py`, `tensor_parallel.py`,
`context_parallel.py`, `expert_parallel.py` and `pipeline.py`. The backend's `training` package
applies them to a rank's part of the model.
"""
