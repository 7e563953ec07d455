"""Pause Python's cyclic garbage collector during predictions."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def gc_disabled() -> Iterator[None]:
    """Disable the cyclic garbage collector within the context.

    Large plans create many objects but no cycles. Scanning them adds up to 50 % to the prediction
    time.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
