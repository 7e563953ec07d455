"""Calibrate on the two smallest runs of published jobs, and predict their larger runs.

    python -m benchmarks.public_jobs.two_runs [SCORE_FILE_OR_FOLDER...] [--one-run] [--rows FILE]

A series is one job on three or more numbers of nodes, in weak or in strong scaling. Its errors are
compared with plain rescaling, which multiplies every uncalibrated prediction by the measured ÷
predicted time of the larger run. `--one-run` calibrates on the smallest run of each table and GPU
instead, and predicts other rows, whatever their model, layout or network.

The default is the tables that the intervals are fitted to. They guided the method, so this is no
blind test.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from math import log2
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from time import process_time
from typing import NamedTuple, TypeVar

from benchmarks import build_parser
from rehearsal import simulate
from rehearsal.calibration.score_files.parser import read_score_files
from tools.fitting.after_calibration import fit_runs
from tools.fitting.observed_step_times import (
    Observation,
    is_fast_to_simulate,
    iter_timed_runs,
    pick_evenly,
)
from tools.fitting.unknowns.runs import list_tables

NUM_MEASURED = 2
PROMISED_GROWTH = 8
MAX_OTHER_ROWS = 6

_Key = TypeVar("_Key", bound=Hashable)


class Case(NamedTuple):
    """Runs to calibrate on, smallest first, and runs to predict."""

    measured: Sequence[Observation]
    others: Sequence[Observation]


class Outcome(NamedTuple):
    """The predictions of one run, as predicted ÷ measured - 1, and its interval.

    Fields:
        case: The table and the rows that were calibrated on.
        growth: Its nodes ÷ those of the largest measured run.
        low: The lower end of the interval ÷ the measured time.
        high: The upper end of the interval ÷ the measured time.
    """

    table: str
    case: str
    row: str
    growth: float
    uncalibrated: float
    rescaled: float
    calibrated: float
    low: float
    high: float

    @property
    def is_inside(self) -> bool:
        """Whether the interval holds the measured time."""
        return self.low <= 1 <= self.high


def iter_series(runs: Iterable[Observation]) -> Iterator[Case]:
    """Yield each job that has enough sizes, with one run per size."""
    by_job: dict[object, dict[int, Observation]] = defaultdict(dict)
    for run in runs:
        plan = run.plan
        cluster = plan.cluster
        layout = plan.parallelism
        hardware = (cluster.device, cluster.gpus_per_node, plan.built_cluster.network.name)
        groups = (layout.tensor, layout.pipeline, layout.context, layout.expert)
        job = (repr(plan.source.model), plan.batch.micro, groups, layout.zero, layout.recompute)
        for batch in (("weak", plan.num_microbatches), ("strong", plan.batch.global_)):
            key = (job, hardware, plan.synchronization, plan.training, batch)
            by_job[key].setdefault(cluster.nodes, run)
    for by_nodes in by_job.values():
        if len(by_nodes) > NUM_MEASURED:
            series = [by_nodes[nodes] for nodes in sorted(by_nodes)]
            yield Case(series[:NUM_MEASURED], series[NUM_MEASURED:])


def iter_lone_runs(runs: Iterable[Observation]) -> Iterator[Case]:
    """Yield the smallest run on each type of GPU, with a sample of the other runs on it."""
    by_device = defaultdict(list)
    for run in runs:
        by_device[run.plan.cluster.device].append(run)
    for same_device in by_device.values():
        smallest, *others = sorted(same_device, key=lambda run: run.plan.world_size)
        if others:
            yield Case([smallest], pick_evenly(others, MAX_OTHER_ROWS))


def score_case(case: Case) -> Iterator[Outcome]:
    """Calibrate on a case's measured runs, and yield the outcome of each other run."""
    nearest = case.measured[-1]
    factor = nearest.measured_time() / simulate(nearest.plan.source).step_time_s
    table = case.measured[0].table_name
    name = f"{table}: {', '.join(run.row.id for run in case.measured)}"
    with TemporaryDirectory() as folder:
        profile = fit_runs(case.measured, folder)
        for run in case.others:
            time = run.measured_time()
            before = simulate(run.plan.source).step_time_s
            after = simulate(run.plan.source, overrides=profile)
            low, high = after.interval_s
            yield Outcome(
                table=table,
                case=name,
                row=run.row.id,
                growth=run.plan.cluster.nodes / nearest.plan.cluster.nodes,
                uncalibrated=before / time - 1,
                rescaled=factor * before / time - 1,
                calibrated=after.step_time_s / time - 1,
                low=low / time,
                high=high / time,
            )


def _group(
    outcomes: Iterable[Outcome], key: Callable[[Outcome], _Key]
) -> dict[_Key, list[Outcome]]:
    groups = defaultdict(list)
    for outcome in outcomes:
        groups[key(outcome)].append(outcome)
    return groups


def iter_summary(outcomes: Sequence[Outcome]) -> Iterator[str]:
    """Yield the errors over cases, and the coverage of the intervals."""
    cases = _group(outcomes, lambda outcome: outcome.case).values()
    tables = _group(outcomes, lambda outcome: outcome.table).values()
    yield f"{len(cases)} calibrations on {len(tables)} tables predict {len(outcomes)} runs"
    for method in ("uncalibrated", "rescaled", "calibrated"):
        errors = [fmean(abs(getattr(outcome, method)) for outcome in case) for case in cases]
        yield f"{method:<13} median error {median(errors):5.1%}, mean {fmean(errors):5.1%}"
    share = fmean(outcome.is_inside for outcome in outcomes)
    table_share = fmean(fmean(outcome.is_inside for outcome in table) for table in tables)
    width = median(outcome.high / outcome.low for outcome in outcomes)
    yield (
        f"inside the interval: {share:.0%}, or {table_share:.0%} if each table counts once;"
        f" its median high / low: {width:.2f}"
    )


def iter_biases(outcomes: Iterable[Outcome]) -> Iterator[str]:
    """Yield the bias after calibration by the factor on the measured nodes."""
    by_growth = _group(outcomes, lambda outcome: 2 ** round(log2(outcome.growth)))
    for growth, group in sorted(by_growth.items()):
        errors = [outcome.calibrated for outcome in group]
        share = fmean(abs(error) <= 0.1 for error in errors)
        yield (
            f"{growth:>4} x the nodes: {len(errors):>3} runs, median bias {median(errors):+5.1%},"
            f" {share:.0%} within 10%"
        )


def main() -> None:
    """Score every case, and print the summary."""
    parser = build_parser(__doc__)
    parser.add_argument("files", nargs="*", type=Path, default=list_tables())
    parser.add_argument("--one-run", action="store_true", help="calibrate on one run of a table")
    parser.add_argument("--rows", metavar="FILE", type=Path, help="write each run's errors as JSON")
    options = parser.parse_args()
    iter_cases = iter_lone_runs if options.one_run else iter_series
    outcomes: list[Outcome] = []
    for file in read_score_files(options.files):
        runs = filter(is_fast_to_simulate, iter_timed_runs(file))
        for case in iter_cases(run for run in runs if run.plan.source.rollout is None):
            start = process_time()
            outcomes += score_case(case)
            print(f"{outcomes[-1].case} ({process_time() - start:.1f} s)", file=sys.stderr)
    if not outcomes:
        parser.error("no file has enough runs of one job or on one type of GPU")
    if options.rows:
        rows = [outcome._asdict() for outcome in outcomes]
        options.rows.write_text(json.dumps(rows, indent=1), encoding="utf-8")
    print(*iter_summary(outcomes), sep="\n")
    if options.one_run:
        return
    print(*iter_biases(outcomes), sep="\n")
    if near := [outcome for outcome in outcomes if outcome.growth <= PROMISED_GROWTH]:
        print(f"On up to {PROMISED_GROWTH} times the nodes:", *iter_summary(near), sep="\n")


if __name__ == "__main__":
    main()
