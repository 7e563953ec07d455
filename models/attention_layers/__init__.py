"""The token mixers of a transformer block: attention, and state-space layers.

Start with `attention.py`, which builds the projections around either `flash_attention.py` or the
materialized scores of `attention_softmax.py`. `state_space_mixer.py` builds Mamba and linear
attention, and `compressed_attention.py` DeepSeek's compressed and sparse attention. `kv_cache.py`
describes what generation keeps.
"""
