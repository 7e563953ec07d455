"""Build the `Model` of a plan, and decide how each of its layers runs.

Start with `model_builder.py`, which builds what `[model]` names with the code in `models/`.
`model_customization.py` then applies the library's kernels and the per-layer rules, which
`layer_settings.py` resolves. `moe_implementation.py` and `moe_dispatcher.py` choose the software of
MoE layers.
"""
