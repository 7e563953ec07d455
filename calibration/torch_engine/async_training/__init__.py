"""Asynchronous and local-update schemes, whose workers exchange parameters."""
