"""Fit the range of a ratio to the published series and pairs, and score it on held-out sources.

    python -m tools.fitting.ratio_ranges [FURTHER_TABLE...]

writes `ratios.json` in about one CPU minute. It prints `FITTED_WEIGHTS` of
`sweeping/ratio_range.py`, and the tables of `docs/measurements.md`. Further score files count
only towards a second table of orders.

The weights are a quantile regression: 95 % of the errors lie below the bound, with each ratio read
in both directions. Series and pairs weigh the same, and so do the sources of each. Schemes and
sizes are only scored.
"""

from __future__ import annotations

import json
import sys
from argparse import ArgumentParser
from collections import Counter
from collections.abc import Iterator, Sequence
from math import exp, expm1, inf, log
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple, get_args

import numpy as np
from scipy.optimize import linprog

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.score_files.records import ScoreFile
from rehearsal.calibration.scoring.conformal import COVERAGE_LEVEL
from rehearsal.calibration.scoring.row_scores import get_source
from rehearsal.simulator.analyses.order_confidence import MIN_LEAD, PairKind, classify_pair
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    Differences,
    SlowdownBound,
    bound_slowdown,
)
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.units import Ratio
from tools.fitting.measured_ratios import RatioKind, find_ratios, predict_steps

RATIOS_FILE = Path(__file__).with_name("ratios.json")
FORMAT_VERSION = 3


class MeasuredRatio(NamedTuple):
    """The ratio of the times of two published runs.

    Fields:
        table: The name of their file, without its suffix.
        row_ids: The baseline, then the other run.
        error: The log of measured ÷ predicted ratio.
        efficiency: The predicted throughput per GPU of the other run ÷ that of the baseline.
        slower, faster: The bounds on `error` and on its negative.
        pair_kind: What says how sure their order is.
    """

    kind: RatioKind
    source: str
    table: str
    row_ids: tuple[str, str]
    error: float
    efficiency: Ratio
    slower: SlowdownBound
    faster: SlowdownBound
    pair_kind: PairKind = "other"


class RangeScore(NamedTuple):
    """How well ranges hold the ratios of sources that they were not fitted to.

    Fields:
        inside: The fraction of a source's ratios within their ranges, averaged over sources.
        width: The median of the high end ÷ the low end.
    """

    inside: Ratio
    width: Ratio


def measure_ratios(file: ScoreFile) -> Iterator[MeasuredRatio]:
    """Predict and yield the series and pairs of a table."""
    ratios = list(find_ratios(file))
    runs = {run.row.id: run for _, first, second in ratios for run in (first, second)}
    predictions = {row_id: predict_steps(file, run) for row_id, run in runs.items()}
    for kind, first, second in ratios:
        row_ids = first.row.id, second.row.id
        (baseline, baseline_error), (point, error) = (predictions[row_id] for row_id in row_ids)
        bounds = bound_slowdown(baseline, point), bound_slowdown(point, baseline)
        table = Path(file.path).stem
        old, new = (
            p.measures.throughput / p.measures.devices for p in (baseline, point) if p.measures
        )
        figures = error - baseline_error, new / old
        pair_kind = classify_pair(first.plan, second.plan)
        yield MeasuredRatio(kind, get_source(file), table, row_ids, *figures, *bounds, pair_kind)


def fit_weights(ratios: Sequence[MeasuredRatio]) -> Differences:
    """Return the non-negative weights with the least pinball loss."""
    ratios = [ratio for ratio in ratios if ratio.kind in {"series", "pairs"}]
    bounds = [bound for ratio in ratios for bound in (ratio.slower, ratio.faster)]
    errors = np.outer([ratio.error for ratio in ratios], (1, -1)).ravel()
    # The weight of more GPUs need not cover what a shared fabric or a slow host explains.
    explained = [bound.independent if bound.differences.more_gpus else 0.0 for bound in bounds]
    errors = np.minimum(errors, np.sqrt((errors**2 - np.square(explained)).clip(0)))
    shares = np.repeat(_list_shares(ratios), 2)
    num_sources = len({r.source for r in ratios})
    # Half the conformal correction for so few sources, as in `shortest_interval`.
    level = (1 + COVERAGE_LEVEL) / 2 * (1 + 0.5 / num_sources)
    # The dual program has one constraint per weight, and the weights are its shadow prices.
    solution = linprog(
        -errors,
        A_ub=np.transpose([bound.differences for bound in bounds]),
        b_ub=np.zeros(len(Differences._fields)),
        bounds=np.outer(shares, (level - 1, level)),
    )
    return Differences(*(round(abs(float(price)), 3) for price in solution.ineqlin.marginals))


def _list_shares(ratios: Sequence[MeasuredRatio]) -> list[float]:
    """Return each ratio's share of its kind, in which all sources weigh the same."""
    num_ratios = Counter((ratio.kind, ratio.source) for ratio in ratios)
    num_sources = Counter(kind for kind, _ in num_ratios)
    return [1 / (num_ratios[r.kind, r.source] * num_sources[r.kind]) for r in ratios]


def score_held_out(ratios: Sequence[MeasuredRatio]) -> dict[RatioKind, RangeScore]:
    """Score each source's ratios with the weights that are fitted to all other sources."""
    weights_without = {
        source: fit_weights([ratio for ratio in ratios if ratio.source != source])
        for source in {ratio.source for ratio in ratios}
    }
    scores = {}
    for kind in (kind for kind in get_args(RatioKind) if any(r.kind == kind for r in ratios)):
        of_kind = [ratio for ratio in ratios if ratio.kind == kind]
        inside = 0.0
        widths = []
        for ratio, share in zip(of_kind, _list_shares(of_kind), strict=True):
            weights = weights_without[ratio.source]
            low, high = -ratio.faster.evaluate(weights), ratio.slower.evaluate(weights)
            if low <= ratio.error <= high:
                inside += share
            widths.append(exp(high - low))
        scores[kind] = RangeScore(inside, median(widths))
    return scores


def save_ratios(ratios: Sequence[MeasuredRatio]) -> None:
    """Write the ratios file, with one ratio per line and three decimal places."""
    rounded = json.loads(
        json.dumps(ratios),
        parse_float=lambda text: round(float(text), 3),
        parse_constant=lambda _: None,  # JSON has no infinity
    )
    lines = ",\n".join(json.dumps(ratio, separators=(",", ":")) for ratio in rounded)
    write_text(RATIOS_FILE, f'{{"format": {FORMAT_VERSION}, "ratios": [\n{lines}\n]}}\n')


def load_ratios() -> list[MeasuredRatio]:
    """Load the ratios file."""
    ratios = []
    for *fields, slower, faster, pair_kind in json.loads(RATIOS_FILE.read_text("utf-8"))["ratios"]:
        bounds = (
            SlowdownBound(Differences(*sizes), *(inf if term is None else term for term in terms))
            for sizes, *terms in (slower, faster)
        )
        ratios.append(MeasuredRatio._make([*fields, *bounds, pair_kind]))
    return ratios


def format_ranges_table(ratios: Sequence[MeasuredRatio]) -> str:
    """Format the held-out scores as the table of `docs/measurements.md`."""
    lines = ["| ratios | count | sources | inside | median high ÷ low |", "| --- " * 5 + "|"]
    for kind, score in score_held_out(ratios).items():
        sources = [ratio.source for ratio in ratios if ratio.kind == kind]
        counts = f"{len(sources)} | {len(set(sources))}"
        lines.append(f"| {kind} | {counts} | {100 * score.inside:.0f} % | {score.width:.2f} |")
    return "\n".join(lines) + "\n"


def format_scaling_table(ratios: Sequence[MeasuredRatio]) -> str:
    """Format the error of scaling, and how many sizes exceed each end of their range."""
    sizes = [ratio for ratio in ratios if ratio.kind == "sizes"]
    tables = [[r for r in sizes if r.table == table] for table in {r.table for r in sizes}]
    # Errors are averaged within a table first, so that each table has one vote in the median.
    shares = {
        "error": median(fmean(abs(expm1(r.error)) for r in rows) for rows in tables),
        "error of perfect scaling": median(
            fmean(abs(exp(r.error) / r.efficiency - 1) for r in rows) for rows in tables
        ),
        "above the range": fmean(-r.error > r.faster.evaluate() for r in sizes),
        "below it": fmean(r.error > r.slower.evaluate() for r in sizes),
    }
    width = median(exp(r.slower.evaluate() + r.faster.evaluate()) for r in sizes)
    cells = {"sizes": str(len(sizes)), "tables": str(len(tables))}
    cells |= {name: f"{100 * share:.1f} %" for name, share in shares.items()}
    cells["median high ÷ low"] = f"{width:.2f}"
    rows = list(cells), ["---"] * len(cells), list(cells.values())
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def format_order_table(ratios: Sequence[MeasuredRatio]) -> str:
    """Format how often a lead of over 5 % has the right sign, and how often if it is in doubt."""
    pairs = {(r.table, *r.row_ids): r for r in ratios if r.kind in {"pairs", "schemes"}}.values()
    leads = [ratio for ratio in pairs if abs(log(ratio.efficiency)) > log(MIN_LEAD)]

    def count_right(selected: Sequence[MeasuredRatio]) -> str:
        num_right = sum((r.efficiency > 1) == (r.efficiency > exp(r.error)) for r in selected)
        return f"{num_right} of {len(selected)}"

    lines = ["| pairs | right order | where the range includes 1 |", "| --- " * 3 + "|"]
    for kind in get_args(PairKind):
        of_kind = [ratio for ratio in leads if ratio.pair_kind == kind]
        in_doubt = [
            r for r in of_kind if -r.faster.evaluate() <= log(r.efficiency) <= r.slower.evaluate()
        ]
        lines.append(f"| {kind} | {count_right(of_kind)} | {count_right(in_doubt)} |")
    return "\n".join(lines) + "\n"


def _measure_tables(paths: Sequence[Path]) -> list[MeasuredRatio]:
    files = [file for file in read_score_files(paths) if not file.composed]
    return [ratio for file in files for ratio in measure_ratios(file)]


def main() -> None:
    """Write the ratios file, and print the weights and their held-out scores."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("further_tables", nargs="*", type=Path)
    further_tables = parser.parse_args().further_tables
    save_ratios(_measure_tables([PUBLISHED_DIR]))
    ratios = load_ratios()
    sys.stdout.write(f"FITTED_WEIGHTS = {fit_weights(ratios)}\n\n{format_ranges_table(ratios)}")
    sys.stdout.write(f"\n{format_scaling_table(ratios)}\n{format_order_table(ratios)}")
    if further_tables:
        sys.stdout.write(f"\n{format_order_table(_measure_tables(further_tables))}")


if __name__ == "__main__":
    main()
