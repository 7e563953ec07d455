"""FLOP and memory, compared with Transformers and TRL."""
