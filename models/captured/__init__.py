"""Load, without torch, the PyTorch models that `simulate capture` traced to a file.

Start with `loader.py`, which turns the JSON of `file_format.py` into layers of `operators.py`.
Sizes are the polynomials of `symbolic_size.py`, so that one trace serves any batch size and length.
`recorded_calls.py` derives the work of each traced call.
"""
