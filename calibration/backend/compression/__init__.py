"""Compression of gradients and parameter deltas."""
