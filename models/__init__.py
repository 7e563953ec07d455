"""Descriptions of the models being trained, as sequences of layers.

Start with `model.py`: a `Model` has layers, and a layer has the operators of `operators/`. An
operator returns the FLOP and bytes of its kernels (`kernel_work.py`), but no times.

`catalogue.py` builds a model by name from `built_in/`. `huggingface/` reads one from a
`config.json`, and `captured/` from a trace of PyTorch code. Transformers are assembled in
`transformer_layers/`, from `attention_layers/`, `experts/` and `elementwise/`. Other models are in
`convolutional/` and `non_transformers/`. `fine_tuning/` adds LoRA, quantized weights and the heads
of post-training.
"""
