"""Select the published step times that software and cluster parameters are fitted to."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from rehearsal.calibration.score_files.records import QUANTITIES, ScoreFile, ScoreRow
from rehearsal.calibration.scoring.predictions import predict_training
from rehearsal.calibration.scoring.row_scores import Comparison, get_source, is_time_or_rate
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.units import Seconds

_DEFAULT_ROWS_PER_TABLE = 6  # more add little, as each table has a fixed weight
_LARGE_TABLE_STRIDE = 5  # a larger table contributes every fifth row
_MAX_ROWS_PER_TABLE = 20
_ROWS_PER_SLOW_TABLE = 2  # for tables with long pipelines
_SLOW_PIPELINE_SIZE = 200  # virtual stages x pipeline ranks
_MAX_PIPELINE_SIZE = 1100


def timed_quantity(file: ScoreFile, row: ScoreRow) -> str | None:
    """Return the name of the measured time or throughput that a row is scored by, or None."""
    candidates = [name for name in QUANTITIES if name in row.measured and is_time_or_rate(name)]
    return file.quantity if file.quantity in candidates else next(iter(candidates), None)


class Observation(NamedTuple):
    """A published training run with a measured step time or throughput.

    Fields:
        table_name: The stem of the file that lists the run.
        source: The organisation that measured it.
    """

    table_name: str
    source: str
    file: ScoreFile
    row: ScoreRow
    plan: ResolvedPlan

    def measured_time(self) -> Seconds:
        """Return the step time, converted from the reported time or throughput [s]."""
        quantity = timed_quantity(self.file, self.row)
        assert quantity is not None
        if quantity == "step_time_s":
            return self.row.measured[quantity]
        predicted = predict_training(self.plan, has_interval=False)
        error = Comparison(
            quantity=quantity,
            measured=self.row.measured[quantity],
            predicted=predicted.quantity(quantity),
        ).time_error
        assert error is not None
        return (1 + error) * predicted.step_time_s


def iter_observations(file: ScoreFile) -> Iterator[Observation]:
    """Yield a score file's valid, timed training runs whose profile has fitted parameters."""
    return (run for run in iter_timed_runs(file) if run.plan.profile.is_layered)


def iter_timed_runs(file: ScoreFile) -> Iterator[Observation]:
    """Yield a score file's valid, timed runs of synchronous training."""
    if file.composed:
        return
    for row in file.rows:
        if timed_quantity(file, row) is None:
            continue
        try:
            plan = build_row_plan(file, row)
        except PlanError:
            continue
        if not isinstance(plan, Plan) or plan.simulates_workers:
            continue
        yield Observation(Path(file.path).stem, get_source(file), file, row, resolve_plan(plan))


def sample_observations(files: Iterable[ScoreFile]) -> Iterator[Observation]:
    """Yield an evenly spaced sample of the measured runs of each score file."""
    for score_file in files:
        candidates = list(iter_observations(score_file))
        candidates = list(filter(is_fast_to_simulate, candidates)) or candidates
        num_samples = min(
            max(_DEFAULT_ROWS_PER_TABLE, len(candidates) // _LARGE_TABLE_STRIDE),
            _MAX_ROWS_PER_TABLE,
        )
        if candidates and median(map(_pipeline_size, candidates)) >= _SLOW_PIPELINE_SIZE:
            num_samples = _ROWS_PER_SLOW_TABLE
        yield from pick_evenly(candidates, num_samples)


def pick_evenly(runs: Sequence[Observation], max_count: int) -> list[Observation]:
    """Return up to `max_count` evenly spaced runs."""
    count = min(max_count, len(runs))
    return [runs[int((k + 0.5) * len(runs) / count)] for k in range(count)]


def is_fast_to_simulate(observation: Observation) -> bool:
    """Return whether the pipeline is short enough to simulate many times."""
    return _pipeline_size(observation) <= _MAX_PIPELINE_SIZE


def _pipeline_size(observation: Observation) -> int:
    parallelism = observation.plan.parallelism
    return parallelism.num_stages * parallelism.pipeline
