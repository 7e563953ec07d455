"""Predict the peak memory per GPU, its breakdown, and the risk of running out of memory.

Start with `peak`. It adds what is always allocated (`resident`, `model_states`) to the peak of the
passes, which `tracker` finds by following a rank's schedule with the sizes from `layer_memory`.
`live_tensors` refines that peak to the tensors that are live at once, and `oom_risk` gives the
verdict.

`buffers` sizes the communication buffers of data parallelism, including the prefetched all-gathers
of ZeRO-3. `fsdp2_buffers` and `deepspeed_buffers` model those two libraries in detail, and
`fsdp_pools` what the caching allocator reserves under FSDP.
"""
