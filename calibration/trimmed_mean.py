"""The average of repeated timings."""

from __future__ import annotations

import statistics
from collections.abc import Iterable

_TRIMMED_FRACTION = 0.1  # at each end


def trimmed_mean(times: Iterable[float]) -> float:
    """Return the mean without the lowest and the highest tenth.

    Timings often have two modes, such as a core with and without a busy sibling. A job pays their
    mean, whereas the median jumps from one mode to the other.
    """
    ordered = sorted(times)
    num_trimmed = int(_TRIMMED_FRACTION * len(ordered))
    return statistics.fmean(ordered[num_trimmed : len(ordered) - num_trimmed])
