"""Build a transformer from a Hugging Face `config.json`.

    build_from_config(text, {"sequence_length": 4096})

Missing keys get the default of their configuration class, unless that default is the dimension of
one particular model.

Start with `config_parser.py`. `model_types.py` maps each model type to its parser, such as
`llama_like.py` or `gpt_like.py`.

Limits: the sequence length is read only if a learned position table fixes it. Soft caps are not
modelled, nor are sliding windows with materialized scores. Multi-token prediction only produces a
note. BERT has its pre-training heads. Attention defaults to `materialized` with a learned position
table and to `flash` without.

Source: the configuration classes of huggingface/transformers 5.27. Tests compare the counts with
the models that it builds, and with published checkpoints.
"""

from rehearsal.models.huggingface.config_parser import build_from_config

__all__ = ["build_from_config"]
