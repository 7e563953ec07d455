"""The published models that a plan can name.

Start with `published_transformers.py`, which lists dimensions with citations.
`open_weight_models.py` loads further transformers from their Hugging Face configs, and
`non_transformer_catalogue.py` has all other models. `hf_model_ids.py` maps repository ids to these
names, and `stored_formats.py` says which of them hold quantized weights.
"""
