"""What differs in a search that sweeps `model.parameters`, and so asks for the largest model."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from rehearsal.simulator.planning.variants import MODEL_SIZE_KEY
from rehearsal.units import Ratio

TOO_LARGE = "too large"
"""Why a row is excluded without a search."""

_CERTAIN_GROWTH: Ratio = 1.5  # no luck with a layout makes up for a model this much larger

_Settings = Mapping[str, Any]


def get_model_size(settings: _Settings) -> float:
    """Return the swept size of a row's model; 0 if it has none."""
    size = settings.get(MODEL_SIZE_KEY)
    return size if isinstance(size, int | float) else 0


def sweeps_model_size(rows: Iterable[_Settings]) -> bool:
    """Return whether some rows differ in the size of their models."""
    return len({*map(get_model_size, rows)} - {0}) > 1


def is_too_large(settings: _Settings, failed: Iterable[_Settings]) -> bool:
    """Return whether a row has the cluster of a row that failed, and a much larger model.

    Args:
        failed: The rows that miss the limits or do not fit in memory.
    """
    others = {**settings, MODEL_SIZE_KEY: None}
    # A threshold along another key needs the figures of the rows that fail.
    if any(isinstance(value, int | float) for value in others.values()):
        return False
    return any(
        0 < _CERTAIN_GROWTH * get_model_size(row) <= get_model_size(settings)
        for row in failed
        if {**row, MODEL_SIZE_KEY: None} == others
    )
