"""Changes to a model for fine-tuning and post-training.

Start with `lora.py`, which freezes a model and adds adapters to the modules that
`linear_module_names.py` names. `quantization.py` stores frozen weights in 4 or 8 bits, and
`fake_quantization.py` models quantization-aware training. `objective_heads.py` has the output heads
of post-training objectives.
"""
