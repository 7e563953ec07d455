"""The reasons for pruning a layout on which later decisions depend."""

from __future__ import annotations

from collections.abc import Mapping

OUT_OF_MEMORY = "out of memory"
CLOSE_TO_OOM = "close to OOM"
GENERATORS_DO_NOT_FIT = "splits whose generators do not fit"


def has_memory_pruning(pruned: Mapping[str, int]) -> bool:
    """Return whether any layout was pruned for its memory, given their numbers by reason."""
    return any(map(pruned.get, (OUT_OF_MEMORY, CLOSE_TO_OOM, GENERATORS_DO_NOT_FIT)))
