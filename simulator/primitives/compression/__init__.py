"""Lossy compression of gradients, of a `payload`, and of the vectors of scheme functions.

`compressed_sizes.py` has the sizes, which are all that a prediction needs. `codecs.py` computes the
bytes, with the same code for NumPy in `learn` and for torch in real runs.
"""
