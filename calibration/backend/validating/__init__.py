"""`simulate validate`: check the time, memory, communication and losses of a run.

Start with `validation.py`, which compares a real run with its prediction. `loss_check.py` checks
that the ranks train as a single process does. `dry_run.py` checks collectives and memory at full
size, on the fake tensors of `fake_ranks.py`.
"""
