"""Python's collector of cyclic garbage, which has nothing to find in a prediction."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def collector_paused() -> Iterator[None]:
    """Leave cyclic garbage alone: large plans make many objects and no cycles.

    Looking through them takes up to half as long again as all the predictions.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
