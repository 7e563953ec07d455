"""Compression of gradients and parameter deltas.

Start with `gradient_compression.py`, which reduces a gradient bucket with a codec from `codecs.py`
and an algorithm from `reductions.py`. `delta_all_reduce.py` handles parameter deltas, and
`vector_all_reduce.py` the vectors of scheme functions.
"""
