"""Score published times and ratios, and their ranges, with each table counted once."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import exp
from typing import NamedTuple, get_args

import numpy as np

from rehearsal.simulator.analyses.order_confidence import PROBABLE
from rehearsal.simulator.prediction.intervals.formula import Range, estimate_chance_above
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray
from rehearsal.units import Ratio
from tools.fitting.unknowns.fit import find_quantile, fit_budget_share, fit_ends
from tools.fitting.unknowns.observations import TIMES, Ends, Observations
from tools.fitting.unknowns.pairs import PairKind
from tools.fitting.unknowns.runs import TABLES_DIR

BUDGET = "the budget"

_JOB_KINDS = {
    "dense": "dense pretraining",
    "moe": "MoE",
    "launch-bound": "launch-bound jobs",
    "fine-tuning": "fine-tuning",
}


class Ranges(NamedTuple):
    """For each observation, the logs of the ends of its range and of its budget."""

    low: FloatArray
    high: FloatArray
    budget: FloatArray


class Score(NamedTuple):
    """How far off some observations are, and how their ranges hold.

    Fields:
        inside, width: The share inside their ranges, and the median of high ÷ low end. For the
            budget, the share under it, and its median over the predicted time.
        error: The median size of the error.
        naive_error: For ratios, the same if the throughput per GPU is assumed not to change.
    """

    num_tables: int
    inside: Ratio
    width: Ratio
    error: Ratio | None = None
    naive_error: Ratio | None = None


def apply_table(observations: Observations, ends: Ends, budget_share: Ratio) -> Ranges:
    """Return the ranges under one table."""
    low, high = observations.find_ranges(ends)
    return Ranges(low, high, budget_share * high)


def leave_out_sources(observations: Observations) -> Ranges:
    """Return the ranges of each source's observations under a fit to all other sources."""
    weights = observations.weigh_tables()
    left_out = np.zeros((len(Ranges._fields), len(weights)))
    sources = sorted(set(observations.sources))
    with Progress("leaving out", len(sources)) as progress:
        for num_done, source in enumerate(sources):
            progress.update(num_done, source)
            is_left_out = observations.sources == source
            others = np.where(is_left_out, 0.0, weights)
            ends = fit_ends(observations, others)
            ranges = apply_table(observations, ends, fit_budget_share(observations, others, ends))
            left_out[:, is_left_out] = np.array(ranges)[:, is_left_out]
    return Ranges(*left_out)


def score_ranges(observations: Observations, ranges: Ranges) -> dict[str, Score]:
    """Return the score of each group of observations that has any, and of the budget."""
    errors = observations.errors
    is_inside = (ranges.low <= errors) & (errors <= ranges.high)
    sizes = np.abs(np.exp(-errors) - 1)
    measured_speedups = observations.speedups * np.exp(-errors)
    naive_sizes = np.abs(measured_speedups / observations.size_ratios - 1)
    scores = {}
    for name, is_member in _iter_groups(observations):
        if not is_member.any():
            continue
        weights = observations.weigh_tables(is_member)
        is_ratio = TIMES not in observations.groups[is_member]
        scores[name] = _score(weights, is_inside, ranges.high - ranges.low)._replace(
            error=find_quantile(sizes, weights, 0.5),
            naive_error=find_quantile(naive_sizes, weights, 0.5) if is_ratio else None,
        )
    weights = observations.weigh_tables(observations.groups == TIMES)
    return scores | {BUDGET: _score(weights, errors <= ranges.budget, ranges.budget)}


def _iter_groups(observations: Observations) -> Iterator[tuple[str, BoolArray]]:
    is_time = observations.groups == TIMES
    yield "step times", is_time
    unbundled = [path.stem for path in TABLES_DIR.glob("*.toml")]
    yield "… of tables that are not bundled", is_time & np.isin(observations.tables, unbundled)
    for kind, words in _JOB_KINDS.items():
        yield f"… of {words}", is_time & np.array([kind in run.kinds for run in observations.runs])
    for kind in get_args(PairKind):
        yield name_ratios(kind), observations.groups == kind


def name_ratios(kind: str) -> str:
    """Return the name of the score of one kind of pairs."""
    return f"ratios between {kind}"


def _score(weights: FloatArray, is_inside: BoolArray, log_widths: FloatArray) -> Score:
    num_tables = round(weights.sum())
    width = np.exp(find_quantile(log_widths, weights, 0.5))
    return Score(num_tables, float(weights @ is_inside) / num_tables, float(width))


def score_orders(observations: Observations, ranges: Ranges) -> dict[str, Ratio]:
    """Return the share of pairs in the predicted order, by what an answer says about their lead."""
    words = []
    for speedup, low, high in zip(observations.speedups, ranges.low, ranges.high, strict=True):
        ends = Range(exp(low), exp(high)).invert()
        chance = estimate_chance_above(ends, 1 / speedup)
        is_probable = max(chance, 1 - chance) >= PROBABLE
        is_open = ends.times(speedup).contains(1.0)
        words.append(("probable" if is_probable else "too close") if is_open else "clear")
    leads = np.log(observations.speedups)
    is_right = (leads - observations.errors) * leads > 0
    shares = {}
    for word in ("clear", "probable", "too close"):
        weights = observations.weigh_tables((np.array(words) == word) & (leads != 0))
        if weights.any():
            shares[word] = float(weights @ is_right / weights.sum())
    return shares


def format_orders(shares: Mapping[str, Ratio]) -> str:
    """Format the result of `score_orders` as a Markdown table."""
    rows = [f"| {word} | {100 * share:.0f} % |" for word, share in shares.items()]
    return "\n".join(["| a lead that is | held in |", "| --- | --- |", *rows])


def format_scores(scores: Mapping[str, Score]) -> str:
    """Format scores as the Markdown table of `docs/accuracy.md`."""
    lines = [
        "| | tables | median error | inside the range | median high ÷ low |",
        "| --- | --- | --- | --- | --- |",
    ]
    for name, (num_tables, inside, width, error, naive_error) in scores.items():
        errors = "–" if error is None else f"{100 * error:.0f} %"
        if naive_error is not None:
            errors += f" ({100 * naive_error:.0f} %)"
        size = f"{width:.2f} times the prediction" if name == BUDGET else f"{width:.2f}"
        lines.append(f"| {name} | {num_tables} | {errors} | {100 * inside:.0f} % | {size} |")
    return "\n".join(lines)
