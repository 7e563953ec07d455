"""Synchronization schemes that users write as generator functions.

A function sees only a `Worker`, which turns its calls into batches of work. Predictions, `learn`
and real runs execute the same batches, without values, with NumPy and with torch.

Start with `worker.py`, then `call_semantics.py`.
"""
