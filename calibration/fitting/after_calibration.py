"""Measure `calibrate --from-run` on the published transformer runs.

    python -m rehearsal.calibration.fitting.after_calibration

writes `calibration/fits/after-calibration.json` in about two CPU minutes, and prints
the table of `docs/calibration.md`. `fitting.joint` runs it too.

The rows of one table on one device stand for one user. Their three smallest runs, by
GPUs and then by parameters times tokens per step, calibrate the parameters that were
fitted without the table's organisation. Up to eight evenly spaced others are predicted.
A table with fewer than four rows keeps its largest for the test.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, geometric_mean, median

from rehearsal.calibration.fitting.observations import Observation, is_quick, observations
from rehearsal.calibration.from_run.posterior import measured_run, update
from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.score_files.records import ScoreFile
from rehearsal.calibration.scoring.calibrated import FILE, FORMAT, Calibrated, calibrated_rows
from rehearsal.calibration.scoring.coverage import of_others
from rehearsal.calibration.scoring.folds import left_out_values
from rehearsal.simulator.prediction.intervals.calibrated import narrowing
from rehearsal.simulator.prediction.intervals.probing import effects, profile_at, time_at
from rehearsal.simulator.prediction.intervals.published import published
from rehearsal.simulator.prediction.intervals.regimes import regime_of
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.simulator.process.collector import collector_paused
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.process.writing import write_text

_PUBLISHED = Path(__file__).parents[1] / "published"
_RUNS = 3
_TESTS = 8
_DIGITS = 3


def sites(files: Iterable[ScoreFile]) -> Iterator[list[Observation]]:
    """The runs of each table on each device, smallest first; at least two."""
    for file in files:
        by_device: dict[str, list[Observation]] = defaultdict(list)
        for each in filter(is_quick, observations(file)):
            by_device[each.plan.cluster.device].append(each)
        yield from (sorted(own, key=_size) for own in by_device.values() if own[1:])


def _size(run: Observation) -> tuple[int, float]:
    plan, model = run.plan, run.plan.build_model()
    tokens = model.tokens_per_sample * plan.batch.global_
    return plan.world_size, model.parameters * tokens


def tested(runs: Sequence[Observation]) -> Iterator[Calibrated]:
    """Errors on the larger runs of a site, after calibration on its smallest."""
    seen = runs[: min(_RUNS, len(runs) - 1)]
    others, start = runs[len(seen) :], left_out_values(runs[0].file) or {}
    times = [each.measured() for each in seen]
    given = [measured_run(run.plan, t) for run, t in zip(seen, times, strict=True)]
    found = update(given, start)
    scale = geometric_mean(times) / geometric_mean(found.before)
    count = min(_TESTS, len(others))
    for run in (others[int((k + 0.5) * len(others) / count)] for k in range(count)):
        plan, values, measured = run.plan, {**start, **found.values}, run.measured()
        before = time_at(plan, profile_at(plan, start))
        after, own = effects(plan, values)
        regime = regime_of(staged(plan, profile_at(plan, values)))
        interval = of_others(published().intervals[regime], run.source)
        interval = interval.calibrated(narrowing(plan, own, found.runs))
        errors = (time / measured - 1 for time in (before, scale * before, after))
        numbers = (round(x, _DIGITS) for x in (*errors, interval.low, interval.high))
        yield Calibrated(run.table, run.source, found.runs.device, regime, *numbers)


def by_source(rows: Iterable[Calibrated], value: Callable[[Calibrated], float]) -> list[float]:
    """Each source's mean of a value, with its tables and devices weighted equally."""
    found: dict[str, dict[tuple[str, str], list[float]]] = defaultdict(dict)
    for row in rows:
        found[row.source].setdefault((row.table, row.device), []).append(value(row))
    return [fmean(map(fmean, own.values())) for own in found.values()]


def table_text(rows: Sequence[Calibrated]) -> str:
    """Table for `docs/calibration.md`."""
    lines = ["| step-time error | median source | mean source |", "| --- | --- | --- |"]
    methods: dict[str, Callable[[Calibrated], float]] = {
        "without calibration": lambda row: abs(row.before),
        "rescaled by the same runs": lambda row: abs(row.rescaled),
        "calibrated": lambda row: abs(row.error),
    }
    for name, value in methods.items():
        errors = by_source(rows, value)
        cells = (f"{100 * average(errors):.1f} %" for average in (median, fmean))
        lines.append(f"| {name} | {' | '.join(cells)} |")
    inside = by_source(rows, lambda row: row.is_inside)
    width = fmean(by_source(rows, lambda row: row.high - row.low))
    summary = (
        f"The test has {len(rows)} runs of {len(inside)} sources. The calibrated 90 %"
        f" intervals hold {100 * fmean(inside):.0f} % of them, and are"
        f" {100 * width:.0f} points wide on average."
    )
    return "\n".join([*lines, "", summary, ""])


def main() -> None:
    """Write the file, and print the table."""
    found = list(sites(read_score_files([_PUBLISHED])))
    rows: list[str] = []
    with Progress("calibrating", len(found)) as progress:
        for done, runs in enumerate(found):
            progress.show(done, runs[0].table)
            with collector_paused():
                rows += map(json.dumps, tested(runs))
    head = f'"format": {FORMAT}, "columns": {json.dumps(Calibrated._fields)}'
    body = ",\n".join(rows)
    write_text(FILE, f'{{{head}, "rows": [\n{body}\n]}}\n')
    calibrated_rows.cache_clear()
    sys.stdout.write(table_text(calibrated_rows()))


if __name__ == "__main__":
    main()
