"""Predict the peak memory per GPU, its breakdown, and the risk of running out of memory.

Start with `peak.py`. It adds what is always allocated (`resident.py`, `model_states.py`) to the
peak of the passes, which `tracker.py` finds by following a rank's schedule with the sizes from
`layer_memory.py`. `live_tensors.py` refines that peak to the tensors that are live at once, and
`oom_risk.py` gives the verdict.

`buffers.py` sizes the communication buffers of data parallelism, including the prefetched
all-gathers of ZeRO-3. `fsdp2_buffers` and `deepspeed_buffers.py` model those two libraries in
detail, and `fsdp_pools.py` what the caching allocator reserves under FSDP.
"""
