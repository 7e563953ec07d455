"""How far predictions with other seeds are apart."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import quantiles
from typing import Any

from rehearsal.topologies.units import dollars, format_duration, format_quantity

_FIGURES = ("step_time_s", "samples_per_s")
_TWENTIETHS = 20


def figures(result: Any) -> tuple[float, ...]:
    """What differs between predictions of one plan."""
    return tuple(getattr(result, figure) for figure in _FIGURES)


def spread_of(results: Sequence[tuple[float, ...]]) -> dict[str, object]:
    """Median, 5th and 95th percentile of all `figures`, as plain data."""
    spread: dict[str, object] = {"count": len(results)}
    for figure, values in zip(_FIGURES, zip(*results, strict=True), strict=True):
        spread[figure] = percentiles(values)
    return spread


def percentiles(values: Sequence[float]) -> dict[str, float]:
    """Median, 5th and 95th percentile."""
    low, *_, high = _twentieths(values)
    median = quantiles(values, n=2)[0] if len(values) > 1 else values[0]
    return {"p5": low, "median": median, "p95": high}


def _twentieths(values: Sequence[float]) -> Sequence[float]:
    """Values that 5, 10, … 95 % of all do not exceed."""
    if len(values) == 1:
        return [values[0]] * 2
    return quantiles(values, n=_TWENTIETHS, method="inclusive")


def spread_text(spread: dict[str, object]) -> str:
    """The same in a line."""
    text = f"step time {_times_text(spread['step_time_s'])}"
    if "run_time_s" in spread:
        run = _times_text(spread["run_time_s"], format_duration)
        text += f"; full run with random failures {run}"
    if "run_money" in spread:
        text += f", cost {_times_text(spread['run_money'], dollars)}"
    return f"  {spread['count']} Monte Carlo trials, median {text}"


def _times_text(
    times: object, shown: Callable[[float], str] = lambda time: format_quantity(time, "s")
) -> str:
    assert isinstance(times, dict)
    low, median, high = map(shown, times.values())
    return f"{median} (5th to 95th percentile: {low} … {high})"
