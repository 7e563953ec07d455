"""Seeded random samples are smaller in CI than under `make test-all`."""

is_reduced = False
"""Whether pytest runs with `--reduced`. `conftest.py` sets it before collection."""


def get_sample_size(full_size, divisor=2):
    """Return how many random examples a costly test draws: all, or a part of them in CI."""
    return full_size // divisor if is_reduced else full_size
