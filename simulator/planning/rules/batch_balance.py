"""Validate `batch.balance = "time"`, under which replicas run unequal numbers of micro-batches."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, islice
from math import lcm

from rehearsal.models.model import Model
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.lockstep import iter_layout_locksteps, iter_locksteps
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES, ScheduleConfig

BATCH_BALANCE_KEY = "batch.balance"


def find_microbatch_steps(parallelism: ParallelismSection) -> tuple[int, int]:
    """Return the fewest micro-batches that the schedule runs, and the step to larger counts."""
    validate = SCHEDULES[parallelism.schedule].validate
    pp_size = parallelism.pipeline
    # The bound ends the search for a schedule that this PP size cannot run at all.
    candidates = islice(count(1), 4 * pp_size)
    configs = (ScheduleConfig(pp_size, n, parallelism.virtual_stages) for n in candidates)
    valid = [config.num_microbatches for config in configs if not validate(config)]
    if len(valid) < 2:
        return 1, 1
    return valid[0], valid[1] - valid[0]


def check_uneven_batch(
    batch: BatchSection, parallelism: ParallelismSection, dp_size: int
) -> Iterator[PlanIssue]:
    """Check that every replica can get a valid number of micro-batches, if not the same."""
    fewest, step = find_microbatch_steps(parallelism)
    num_tied = lcm(*(each.num_replicas for each in iter_layout_locksteps(parallelism, dp_size)))
    unit = batch.micro * step * num_tied
    smallest = batch.micro * fewest * dp_size
    related_keys = ("batch.micro", "parallelism.data", BATCH_BALANCE_KEY)
    if batch.global_ < smallest:
        problem = f"{batch.global_} samples are too few for {dp_size} replicas, which each need"
        problem += f" at least {fewest} x {batch.micro}"
        hint = f"allowed: at least {smallest}"
        yield PlanIssue("batch.global", problem, hint, related_keys=related_keys)
    elif batch.global_ % unit:
        problem = f"the replicas' shares change in steps of {unit} samples, which do not add up"
        problem += f" to {batch.global_}"
        hint = f"try global = {(batch.global_ // unit + 1) * unit}"
        yield PlanIssue("batch.global", problem, hint, related_keys=related_keys)


def check_batch_balance(
    parallelism: ParallelismSection,
    training: TrainingSection,
    sync: SynchronizationSection,
    model: Model,
    dp_size: int,
) -> Iterator[PlanIssue]:
    """Check that some replicas of a balanced batch can run more micro-batches than others."""
    if sync.spec.has_independent_workers:  # each worker balances its own replicas
        dp_size //= sync.workers or dp_size
    if dp_size <= 1:
        return
    for lockstep in iter_locksteps(parallelism, training, model, dp_size):
        if lockstep.num_replicas == dp_size:
            problem = f'"time" is not possible: {lockstep.cause} across all replicas in every'
            problem += " micro-batch, so all must run equally many"
            hint = 'use "even", or balance pipeline stages with parallelism.balance = "time"'
            if lockstep.key == "parallelism.zero":
                hint = 'use "even", or parallelism.zero = 1'
            yield PlanIssue(BATCH_BALANCE_KEY, problem, hint, related_keys=(lockstep.key,))
            return
