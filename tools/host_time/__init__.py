"""Measure the host time of transformer blocks in real library code, and fit its constants.

The libraries run on a CPU, with tiny tensors and a fake process group. Their times are scaled by
that of a plain Llama block in transformers.

Start with `__main__.py`. `configurations.py` lists the blocks, `timing.py` measures them, and
`fit.py` fits the cost of each call.

Limits: no GPU host was measured. FSDP1 is assumed to have `use_orig_params`, without which a tensor
costs a quarter as much.
"""
