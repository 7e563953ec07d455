"""Calibrate on one run of each scheme on two nodes, and predict the schemes' ratio on more.

    python -m benchmarks.public_jobs.scheme_pairs [SCORE_FILE_OR_FOLDER...]

The errors are compared with those of assuming that the ratio stays as it was on two nodes. The
default is the bundled tables and those that the intervals are fitted to, so this is no blind test.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import combinations
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

from benchmarks import build_parser
from rehearsal import simulate
from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from tools.fitting.after_calibration import fit_runs
from tools.fitting.observed_step_times import Observation, iter_timed_runs
from tools.fitting.unknowns.runs import list_tables

MEASURED_NODES = 2
METHODS = ("uncalibrated", "as on two nodes", "calibrated")

Series = Mapping[int, Observation]
"""The runs of one job under one scheme, by their numbers of nodes."""


def iter_pairs(runs: Iterable[Observation]) -> Iterator[tuple[Series, Series]]:
    """Yield the series of one job under two schemes, if both have a run on two nodes."""
    jobs: dict[object, dict[object, dict[int, Observation]]] = defaultdict(dict)
    for run in runs:
        plan = run.plan
        cluster = plan.built_cluster
        batch = (plan.batch.micro, plan.num_microbatches)
        hardware = (cluster.device.name, cluster.gpus_per_node, cluster.network.name)
        series = jobs[plan.built_model.name, batch, hardware]
        scheme = plan.synchronization.model_dump_json(exclude_unset=True)
        series.setdefault(scheme, {}).setdefault(plan.cluster.nodes, run)
    for job in jobs.values():
        measured = [series for series in job.values() if MEASURED_NODES in series]
        for first, second in combinations(measured, 2):
            plans = (series[MEASURED_NODES].plan for series in (first, second))
            if len({plan.synchronization.scheme for plan in plans}) > 1:
                yield first, second


def _predict(overrides: Mapping[str, str], run: Observation) -> float:
    return simulate(run.plan.source, overrides=overrides).step_time_s


def iter_errors(first: Series, second: Series) -> Iterator[tuple[float, ...]]:
    """Yield the absolute error of each of `METHODS`, for each larger size that both series have."""

    def compare(get_time: Callable[[Observation], float], nodes: int) -> float:
        return get_time(first[nodes]) / get_time(second[nodes])

    sizes = [nodes for nodes in first if nodes in second and nodes > MEASURED_NODES]
    if not sizes:
        return
    with TemporaryDirectory() as folder:
        profile = fit_runs([first[MEASURED_NODES], second[MEASURED_NODES]], folder)
        for nodes in sizes:
            ratios = (
                compare(partial(_predict, {}), nodes),
                compare(Observation.measured_time, MEASURED_NODES),
                compare(partial(_predict, profile), nodes),
            )
            measured = compare(Observation.measured_time, nodes)
            yield tuple(abs(ratio / measured - 1) for ratio in ratios)


def main() -> None:
    """Print each table's mean errors."""
    parser = build_parser(__doc__)
    parser.add_argument("files", nargs="*", type=Path, default=[PUBLISHED_DIR, *list_tables()])
    files = {Path(file.path).stem: file for file in read_score_files(parser.parse_args().files)}
    for name, file in files.items():
        rows = [row for pair in iter_pairs(iter_timed_runs(file)) for row in iter_errors(*pair)]
        if rows:
            columns = zip(METHODS, zip(*rows, strict=True), strict=True)
            errors = ", ".join(f"{method} {fmean(column):.1%}" for method, column in columns)
            print(f"{name}, {len(rows)} ratios: {errors}")


if __name__ == "__main__":
    main()
