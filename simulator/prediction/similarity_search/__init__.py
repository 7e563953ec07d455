"""Predictions for distributed nearest-neighbour search, as in Faiss."""
