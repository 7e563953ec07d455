"""Timing models of the synchronization schemes, as SimPy worker processes."""
