"""Calibrate on the two smallest runs of published jobs, and predict their larger runs.

    python -m benchmarks.public_jobs.two_runs [SCORE_FILE_OR_FOLDER...] [--rows]

A series is one job on three or more numbers of nodes, in weak or in strong scaling. Its errors are
compared with plain rescaling, which multiplies every uncalibrated prediction by the measured ÷
predicted time of the larger run. The default is the bundled tables, some of which the built-in
constants were fitted to.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from math import log2
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks import build_parser
from rehearsal import calibrate, simulate
from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    describe_job,
    job_settings,
    job_sizes,
)
from tools.fitting.observed_step_times import (
    Observation,
    is_fast_to_simulate,
    iter_observations,
)

NUM_MEASURED = 2
PROMISED_GROWTH = 8


class Outcome(NamedTuple):
    """The predictions of one larger run, as predicted ÷ measured - 1, and its interval."""

    growth: float
    uncalibrated: float
    rescaled: float
    calibrated: float
    is_inside: bool
    width: float


def iter_series(runs: Iterable[Observation]) -> Iterator[list[Observation]]:
    """Yield the runs of each job that has enough sizes, with one run per size, smallest first."""
    by_job: dict[object, dict[int, Observation]] = defaultdict(dict)
    for run in runs:
        plan = run.plan
        cluster = plan.cluster
        hardware = (cluster.device, cluster.gpus_per_node, plan.built_cluster.network.name)
        job = describe_job(job_sizes(plan), job_settings(plan))
        for batch in (("weak", plan.num_microbatches), ("strong", plan.batch.global_)):
            key = (job, hardware, plan.synchronization, plan.training, batch)
            by_job[key].setdefault(cluster.nodes, run)
    for by_nodes in by_job.values():
        if len(by_nodes) > NUM_MEASURED:
            yield [by_nodes[nodes] for nodes in sorted(by_nodes)]


def score_series(series: Sequence[Observation]) -> list[Outcome]:
    """Return the outcome of each run after the measured ones."""
    measured = [(run.plan.source, run.measured_time()) for run in series[:NUM_MEASURED]]
    nearest_plan, nearest_time = measured[-1]
    factor = nearest_time / simulate(nearest_plan).step_time_s
    outcomes = []
    with TemporaryDirectory() as folder:
        profile = Path(folder, "site.toml")
        calibrate(measured, target=nearest_plan).save(profile)
        for run in series[NUM_MEASURED:]:
            time = run.measured_time()
            before = simulate(run.plan.source).step_time_s
            after = simulate(run.plan.source, overrides={"cluster.profile": str(profile)})
            low, high = after.interval_s
            outcome = Outcome(
                growth=run.plan.cluster.nodes / nearest_plan.cluster.nodes,
                uncalibrated=before / time - 1,
                rescaled=factor * before / time - 1,
                calibrated=after.step_time_s / time - 1,
                is_inside=low <= time <= high,
                width=high / low,
            )
            outcomes.append(outcome)
    return outcomes


def iter_summary(scored: Sequence[Sequence[Outcome]]) -> Iterator[str]:
    """Yield the errors over series, and the coverage of the intervals."""
    outcomes = [outcome for series in scored for outcome in series]
    yield f"{len(scored)} series with {len(outcomes)} larger runs"
    for method in ("uncalibrated", "rescaled", "calibrated"):
        errors = [fmean(abs(getattr(each, method)) for each in series) for series in scored]
        yield f"{method:<13} median error {median(errors):5.1%}, mean {fmean(errors):5.1%}"
    share = fmean(outcome.is_inside for outcome in outcomes)
    width = median(outcome.width for outcome in outcomes)
    yield f"inside the interval: {share:.0%}; its median high / low: {width:.2f}"


def iter_biases(scored: Sequence[Sequence[Outcome]]) -> Iterator[str]:
    """Yield the bias after calibration by the factor on the measured nodes."""
    by_growth = defaultdict(list)
    for outcome in chain.from_iterable(scored):
        by_growth[2 ** round(log2(outcome.growth))].append(outcome.calibrated)
    for growth, errors in sorted(by_growth.items()):
        share = fmean(abs(error) <= 0.1 for error in errors)
        yield (
            f"{growth:>4} x the nodes: {len(errors):>3} runs, median bias {median(errors):+5.1%},"
            f" {share:.0%} within 10%"
        )


def main() -> None:
    """Score every series, and print the summary."""
    parser = build_parser(__doc__)
    parser.add_argument("files", nargs="*", type=Path, default=[PUBLISHED_DIR])
    parser.add_argument("--rows", action="store_true", help="print each larger run")
    options = parser.parse_args()
    scored = []
    for file in read_score_files(options.files):
        runs = filter(is_fast_to_simulate, iter_observations(file))
        for series in iter_series(run for run in runs if run.plan.source.rollout is None):
            scored.append(score_series(series))
            nodes = [run.plan.cluster.nodes for run in series]
            print(f"{series[0].table_name}: {nodes} nodes", file=sys.stderr)
            if options.rows:
                print(*scored[-1], sep="\n", flush=True)
    if not scored:
        parser.error("no file has one job on three numbers of nodes")
    near = [[each for each in series if each.growth <= PROMISED_GROWTH] for series in scored]
    print(*iter_summary(scored), *iter_biases(scored), sep="\n")
    if any(near):
        print(f"On up to {PROMISED_GROWTH} times the nodes:")
        print(*iter_summary(list(filter(None, near))), sep="\n")


if __name__ == "__main__":
    main()
