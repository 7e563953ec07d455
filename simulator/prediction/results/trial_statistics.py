"""Statistics over Monte Carlo trials of one plan with different seeds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import quantiles
from typing import Any

from rehearsal.units import format_dollars, format_duration, format_quantity

_TRIAL_METRICS = ("step_time_s", "samples_per_s")
_NUM_QUANTILES = 20


def get_trial_metrics(result: Any) -> tuple[float, ...]:
    """Return a prediction's step time and samples per second, which vary with the seed."""
    return tuple(getattr(result, metric) for metric in _TRIAL_METRICS)


def summarize_trials(results: Sequence[tuple[float, ...]]) -> dict[str, object]:
    """Return the median, 5th and 95th percentile of step time and throughput over seeds."""
    summary: dict[str, object] = {"count": len(results)}
    for metric, values in zip(_TRIAL_METRICS, zip(*results, strict=True), strict=True):
        summary[metric] = percentiles(values)
    return summary


def percentiles(values: Sequence[float]) -> dict[str, float]:
    """Return the 5th percentile, the median and the 95th percentile."""
    if len(values) == 1:
        return dict.fromkeys(("p5", "median", "p95"), values[0])
    low, *_, high = quantiles(values, n=_NUM_QUANTILES, method="inclusive")
    median = quantiles(values, n=2)[0]
    return {"p5": low, "median": median, "p95": high}


def format_trial_summary(summary: dict[str, object]) -> str:
    """Format the result of `summarize_trials` as one line."""
    text = f"step time {_format_percentiles(summary['step_time_s'])}"
    if "run_time_s" in summary:
        run_time_text = _format_percentiles(summary["run_time_s"], format_duration)
        text += f"; full run with random failures {run_time_text}"
    if "run_money" in summary:
        text += f", cost {_format_percentiles(summary['run_money'], format_dollars)}"
    return f"  {summary['count']} Monte Carlo trials, median {text}"


def _format_percentiles(
    values: object, formatter: Callable[[float], str] = lambda time: format_quantity(time, "s")
) -> str:
    assert isinstance(values, dict)
    low, median, high = map(formatter, values.values())
    return f"{median} (5th to 95th percentile: {low} … {high})"
