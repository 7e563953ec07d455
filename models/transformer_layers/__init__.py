"""Build a transformer's layers from its dimensions.

Start with `transformer_shape.py`, which holds the dimensions, and `transformer.py`, which builds
the embedding, blocks and head. `transformer_traits.py` and `hf_implementation.py` describe how
architectures and their implementations differ. `residual_streams.py` and `ngram_embedding.py`
extend a block; `vision_encoder.py` and `multi_token_prediction.py` add further layers.
"""
