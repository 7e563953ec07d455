"""Models that are neither transformers nor convolutional: MLPs, LSTMs, DLRM and autoencoders.

Each of `mlp.py`, `lstm.py`, `dlrm.py` and `autoencoder.py` builds one family. Start with `mlp.py`,
the simplest. `cross_entropy.py` has the loss of classifiers and language models.
"""
