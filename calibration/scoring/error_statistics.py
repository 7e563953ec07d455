"""Summary statistics of prediction errors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

import numpy as np

from rehearsal.units import Ratio, Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorStats:
    """Statistics of the relative errors e = predicted / measured - 1.

    Fields:
        rows: The number of errors.
        mape: Mean of |e|.
        bias: Mean of e.
        median, p90: Percentiles of |e|.
        worst_id, worst: The row with the largest |e|, and its e.
    """

    rows: int
    mape: Ratio
    bias: Ratio
    median: Ratio
    p90: Ratio
    worst_id: str
    worst: float


def summarize(errors: Sequence[tuple[str, float]]) -> ErrorStats | None:
    """Summarize (row ID, error) pairs, or return None if there are none.

    >>> summarize([("a", 0.1), ("b", -0.3)]).mape
    0.2
    """
    if not errors:
        return None
    values = np.array([error for _, error in errors])
    abs_errors = np.abs(values)
    worst_index = int(abs_errors.argmax())
    return ErrorStats(
        rows=len(errors),
        mape=float(abs_errors.mean()),
        bias=float(values.mean()),
        median=float(np.median(abs_errors)),
        p90=float(np.quantile(abs_errors, 0.9)),
        worst_id=errors[worst_index][0],
        worst=float(values[worst_index]),
    )


def constant_mfu(ideal_times: Sequence[Seconds], measured_times: Sequence[Seconds]) -> Ratio:
    """Return the median MFU, the constant of the simplest baseline predictor.

    Like the simulator, it is fitted on the fitted rows and scored on the others.

    m = median(ideal / measured)

    Args:
        ideal_times: Times of the FLOP at peak rate [s].
        measured_times: Step times of the same rows [s].

    Assumes: only FLOP take time.

    Source: derived above; FLOP as in arXiv:2104.04473, appendix.

    >>> constant_mfu([1.0, 1.0, 3.0], [2.0, 4.0, 4.0])
    0.5
    """
    return median(
        ideal / measured for ideal, measured in zip(ideal_times, measured_times, strict=True)
    )
