"""The picklable RL job that is sent to each rank, and the report that it returns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import cast

from rehearsal.calibration.backend.training.training_task import RankReport, TrainingTask
from rehearsal.simulator.engines.rollout_schemes import TrainerTimes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.prediction import RolloutPrediction
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.units import Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutTask:
    """An RL plan with everything that a rank needs to run it.

    Fields:
        update: One optimizer step on the trainer's ranks. Its `warm_up` and `steps` count RL steps.
        reference_layer_ranges: The stages of the reference model; empty without one.
        response_lengths: The length of every response in each of several RL steps, which repeat.
        num_buckets: Calls into which each collective of the weight sync is split.
        target_times: With `--compute timed`, the predicted times of the trainer's phases.
    """

    plan: ResolvedPlan
    update: TrainingTask
    reference_layer_ranges: tuple[tuple[int, int], ...]
    response_lengths: Sequence[Sequence[int]]
    num_buckets: int
    target_times: TrainerTimes | None

    @property
    def num_steps(self) -> int:
        """The warm-up and timed steps, and a last one whose collectives are recorded."""
        return self.update.warm_up + self.update.steps + 1


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutReport:
    """What one rank measured in an RL run. Lists have one entry per step.

    Fields:
        trainer_checksums, generator_checksums: The CRC of each trainable tensor after the last
            weight sync.
        logprob_gap: The largest difference between the trainer's and a generator's log-probability
            of a token that was sampled from the same weights; None if there was no such token.
    """

    rank_report: RankReport
    trainer_times: Sequence[TrainerTimes] = ()
    generation_times: Sequence[Seconds] = ()
    staleness: Sequence[Counter[int]] = ()
    trainer_checksums: Mapping[str, int] = field(default_factory=dict)
    generator_checksums: Mapping[str, int] = field(default_factory=dict)
    logprob_gap: float | None = None


def sync_axis(group: str) -> Axis:
    """Return the axis name of a weight-sync group, which differs from those of the update."""
    return cast("Axis", f"sync-{group}")


def iter_predicted_rows(prediction: RolloutPrediction) -> Iterator[CommTableRow]:
    """Yield the collectives of one RL step's updates and weight sync, summed over their groups."""
    for row in prediction.update.ledger:
        count = prediction.num_updates
        yield CommTableRow(row.op, row.axis, count * row.bytes, count * row.count)
    for collective in prediction.weight_sync.collectives:
        num_groups = max(prediction.resolved.world_size // collective.ranks, 1)
        num_bytes = float(round(num_groups * collective.bytes))
        yield CommTableRow(
            collective.op, sync_axis(collective.group), num_bytes, num_groups * collective.calls
        )
