"""Timing models of the synchronization schemes, as SimPy worker processes.

Each scheme is a class, derived from one in `base.py` and listed in `scheme_registry.py`. Start with
`synchronous.py`, the simplest. `function.py` replays a user's scheme function.
"""
