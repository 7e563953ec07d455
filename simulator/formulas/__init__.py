"""Closed-form cost formulas, each with its assumptions and a citation.

They take numbers in SI units and know nothing of plans. Start with `collectives.py` for messages
and `kernel_time.py` for kernels. Fits pass NumPy arrays through the same code, so the formulas use
the functions of `scalar_or_array.py` where other code would have an `if`.
"""
