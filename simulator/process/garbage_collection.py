"""Pause Python's cyclic garbage collector during predictions."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

RARE_THRESHOLDS = (200_000, 50, 50)
"""Arguments of `gc.set_threshold` for plans, which create many ops but little cyclic garbage."""


@contextmanager
def gc_rarely() -> Iterator[None]:
    """Collect garbage rarely within the context, for work too long to go without."""
    thresholds = gc.get_threshold()
    if 0 < thresholds[0] < RARE_THRESHOLDS[0]:  # 0 turns collection off
        gc.set_threshold(*RARE_THRESHOLDS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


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
