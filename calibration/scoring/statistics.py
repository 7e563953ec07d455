"""How far predictions were off: the handful of numbers that every table shows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

import numpy as np

from rehearsal.topologies.units import Ratio, Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class Errors:
    """Of relative errors e = predicted ÷ measured - 1.

    Fields:
        rows: how many [1].
        mape: mean of |e| [1].
        bias: mean of e [1].
        median: median of |e| [1].
        p90: of ten |e|, nine are below [1].
        worst_id: row with the largest |e|.
        worst: its e [1].
    """

    rows: int
    mape: Ratio
    bias: Ratio
    median: Ratio
    p90: Ratio
    worst_id: str
    worst: float


def summarize(errors: Sequence[tuple[str, float]]) -> Errors | None:
    """Statistics of errors by row id; None if there are none.

    >>> summarize([("a", 0.1), ("b", -0.3)]).mape
    0.2
    """
    if not errors:
        return None
    values = np.array([error for _, error in errors])
    sizes = np.abs(values)
    worst = int(sizes.argmax())
    return Errors(
        rows=len(errors),
        mape=float(sizes.mean()),
        bias=float(values.mean()),
        median=float(np.median(sizes)),
        p90=float(np.quantile(sizes, 0.9)),
        worst_id=errors[worst][0],
        worst=float(values[worst]),
    )


def constant_mfu(ideal: Sequence[Seconds], measured: Sequence[Seconds]) -> Ratio:
    """M for which half of the times ideal / m are too long, half too short.

    What a predictor without physics reaches: it is fitted on the rows that were fitted
    on, and judged on the others, as ours is.

    m = median(ideal / measured)

    Args:
        ideal: times of the FLOP at peak [s].
        measured: step times of the same rows [s].

    Assumes: nothing but FLOP takes time.

    Source: derived above; FLOP as in arXiv:2104.04473, appendix.

    >>> constant_mfu([1.0, 1.0, 3.0], [2.0, 4.0, 4.0])
    0.5
    """
    return median(i / t for i, t in zip(ideal, measured, strict=True))
