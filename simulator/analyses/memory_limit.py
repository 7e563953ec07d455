"""Say up to which value of a swept key a job fits in memory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rehearsal.simulator.prediction.sweeping.points import format_settings, short_names

_Outcome = tuple[Mapping[str, Any], bool]


def format_memory_limits(outcomes: Sequence[_Outcome]) -> list[str]:
    """Name the largest or smallest value that fits, for each combination of the other keys.

    It considers the last swept number along which the job goes from fitting to OOM, or back.

    Args:
        outcomes: The settings of each valid point, and whether it fits.

    >>> format_memory_limits([({"batch.micro": size}, size < 4) for size in (1, 2, 4, 8)])
    ['Largest micro that fits: 2; 4 does not.']
    """
    keys = tuple(outcomes[0][0]) if outcomes else ()
    for key in reversed(keys):
        if all(type(settings[key]) in {int, float} for settings, _ in outcomes):
            curves: dict[str, dict[float, bool]] = {}
            for settings, fits in outcomes:
                others = {other: value for other, value in settings.items() if other != key}
                curves.setdefault(format_settings(others), {})[settings[key]] = fits
            name = short_names(keys)[key]
            lines = (_describe_limit(name, label, curve) for label, curve in curves.items())
            if limits := [line for line in lines if line]:
                return limits
    return []


def _describe_limit(name: str, label: str, fits_by_value: Mapping[float, bool]) -> str:
    fitting = [value for value, fits in fits_by_value.items() if fits]
    failing = [value for value, fits in fits_by_value.items() if not fits]
    if not (fitting and failing):
        return ""
    if max(fitting) < min(failing):
        superlative, limit, next_value = "Largest", max(fitting), min(failing)
    elif min(fitting) > max(failing):
        superlative, limit, next_value = "Smallest", min(fitting), max(failing)
    else:
        return ""
    condition = f" with {label}" if label else ""
    return f"{superlative} {name} that fits{condition}: {limit:,}; {next_value:,} does not."
