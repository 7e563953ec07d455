"""The dtypes of a plan's weights, gradients and GEMMs.

Start with `dtype_sizes.py`. `low_precision.py` describes FP8 and FP4, and the other two modules
choose the dtypes of gradients and LoRA adapters that a plan leaves unset.
"""
