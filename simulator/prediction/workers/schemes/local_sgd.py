"""Local SGD and DiLoCo: workers step independently and average periodically.

Every `period` steps, the workers all-reduce the difference between the last common parameters and
their own. The variants are:

* DiLoCo: the common parameters take a Nesterov outer step along the mean difference.
* Streaming: the parameters are split into `fragments`, sent at evenly spaced offsets.
* Overlap: a worker waits for a fragment's mean only `overlap_steps` after sending it.
* By layer: each layer is sent after its last backward pass, and the next forward pass waits for it.
* Hierarchical: groups average every period, and all workers every `global_period` periods.
* Post-local: the run starts with a phase that averages in every step.

Optimizer state stays local. An all-reduce starts when the last worker arrives, and all-reduces run
one at a time. `planning/specs/outer_step.py` describes the copies and updates around them.

Source: Stich, arXiv:1805.09767; Lin et al., arXiv:1808.07217; Douillard et al.,
arXiv:2311.08105 and arXiv:2501.18512, algorithm 2.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil, floor
from typing import ClassVar, NamedTuple

import simpy
from typing_extensions import override

from rehearsal.simulator.planning.sections.synchronization_schemes import (
    synchronous_period_fraction,
)
from rehearsal.simulator.planning.specs.outer_step import get_outer_step_spec
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.outer_step import OuterStep
from rehearsal.simulator.prediction.workers.parameter_averaging import (
    ChunkAverager,
    ParameterAveraging,
    ParameterChunk,
    averaging_payload_bytes,
    equal_chunks,
    layer_chunks,
)
from rehearsal.simulator.prediction.workers.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker, WorkerRates
from rehearsal.simulator.prediction.workers.worker_all_reduce import WorkerAllReduce
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.simulator.prediction.workers.worker_transfers import WorkerTransfer
from rehearsal.units import Count, PerSecond


class AveragingAction(NamedTuple):
    """When, in steps since the period began, a worker sends a parameter chunk or awaits it."""

    progress: Count
    is_wait: bool
    chunk: int


class LocalSgdScheme(SchemeTiming):
    """Local SGD and DiLoCo: workers step independently and periodically average parameters."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, context: SimulationContext) -> None:
        sync = context.sync
        chunks = get_parameter_chunks(context)
        super().__init__(context)
        self._chunks = chunks
        all_reduce = WorkerAllReduce(context, method=sync.payload)
        self._global_averaging = ParameterAveraging(context, all_reduce, chunks)
        self._group_averaging = self._global_averaging
        if sync.global_period > 1:
            self._group_averaging = ParameterAveraging(context, all_reduce.intra_group, chunks)
        cycle_steps = sync.period * sync.global_period
        synchronous_fraction = sync.synchronous_share
        averages_per_cycle = cycle_steps * synchronous_fraction + 1 - synchronous_fraction
        self.steps_per_update = cycle_steps * context.num_workers / averages_per_cycle
        self.buffer_bytes = OuterStep(context).gpu_bytes

    @override
    def simulate(self) -> WorkerSimulation:
        sync = self._context.sync
        if sync.synchronous_share == 1:
            return self._simulate_phase(1, 1)
        simulation = self._simulate_phase(sync.period, sync.global_period)
        if sync.synchronous_share:
            simulation.set_initial_phase(self._simulate_phase(1, 1), sync.synchronous_share)
        return simulation

    @override
    def transfers(self, worker_rates: Sequence[WorkerRates]) -> Sequence[WorkerTransfer]:
        """Return the all-reduces of every parameter chunk, both global and within groups."""
        averaging_rates = self._averaging_rates(worker_rates)
        return [
            transfer
            for averaging, rate in averaging_rates
            for transfer in averaging.transfers(rate)
        ]

    @override
    def _comm_table(self) -> Iterator[CommTableRow]:
        """Yield the count and bytes of the parameter all-reduces in one synchronization cycle."""
        context = self._context
        sync = self._context.sync
        if context.num_workers == 1:
            return
        synchronous_count, num_periods = synchronous_period_fraction(sync).as_integer_ratio()
        num_averages = (sync.global_period - 1) * (sync.groups or 1) + 1
        num_averages = (
            synchronous_count * sync.period * sync.global_period
            + (num_periods - synchronous_count) * num_averages
        )
        size = num_averages * averaging_payload_bytes(context)
        yield CommTableRow("all-reduce", "data", size, num_averages * len(self._chunks))

    def _averaging_rates(
        self, worker_rates: Sequence[WorkerRates]
    ) -> Iterator[tuple[ParameterAveraging, PerSecond]]:
        """Yield the global and the within-group parameter averaging, each with its frequency."""
        sync = self._context.sync
        total_steps_per_s = sum(worker_rate.steps_per_s for worker_rate in worker_rates)
        yield self._global_averaging, total_steps_per_s / self.steps_per_update
        if sync.global_period > 1:
            local_steps_per_s = (1 - sync.synchronous_share) * total_steps_per_s / len(worker_rates)
            group_rate = local_steps_per_s / sync.period * (1 - 1 / sync.global_period)
            yield self._group_averaging, group_rate

    def _simulate_phase(self, period: int, periods_per_global: int) -> WorkerSimulation:
        """Simulate workers that average every `period` steps.

        The average is global once in `periods_per_global` periods, and within groups otherwise.
        """
        sync = self._context.sync
        simulation = WorkerSimulation(self._context, period * periods_per_global, is_lockstep=True)
        schedule = build_averaging_schedule(
            period, sync.fragments, sync.overlap_steps, self._chunks
        )
        (global_averagers,) = self._global_averaging.create_averagers(simulation)
        group_size = self._group_averaging.group_size
        group_averagers = [global_averagers]
        if self._group_averaging is not self._global_averaging:
            group_averagers = self._group_averaging.create_averagers(simulation)

        def worker_loop(worker: SimulatedWorker) -> SimProcess:
            own_group = group_averagers[worker.index // group_size]
            averagers_by_period = [own_group] * (periods_per_global - 1) + [global_averagers]
            return _worker_loop(simulation, period, schedule, averagers_by_period, worker)

        simulation.run_workers(worker_loop, stagger=False)
        return simulation


def _worker_loop(
    simulation: WorkerSimulation,
    period: int,
    schedule: Sequence[AveragingAction],
    averagers_by_period: Sequence[Sequence[ChunkAverager]],
    worker: SimulatedWorker,
) -> SimProcess:
    """Run one worker's local steps and parameter averaging forever.

    Args:
        schedule: When in a period the worker sends and waits for each chunk.
        averagers_by_period: The averager of each chunk, for each period of a cycle.
    """
    pending: dict[int, tuple[simpy.Event, simpy.Event, ChunkAverager]] = {}
    has_quorum = get_outer_step_spec(simulation.context.plan.source).has_coordinator
    while True:
        simulation.end_period(worker)
        for averagers in averagers_by_period:
            period_start = worker.steps
            completed = 0.0
            for progress, is_wait, chunk in schedule:
                if progress > completed:
                    yield worker.compute_until(period_start + progress)
                    completed = progress
                if not is_wait:
                    steps_done = ceil(period_start + progress)
                    simulation.record_event("join", worker.index, steps=steps_done, target=chunk)
                    averager = averagers[chunk]
                    if averager.cost.time_before:
                        yield simulation.env.timeout(averager.cost.time_before)
                    arrived, averaged = averager.join()
                    pending[chunk] = arrived, averaged, averager
                    if has_quorum:  # even an overlapped average starts with a barrier
                        wait_start = simulation.env.now
                        yield arrived
                        worker.record_wait(wait_start)
                # In the first period, a wait that wraps around precedes its send and is skipped.
                elif chunk in pending:
                    arrived, averaged, averager = pending.pop(chunk)
                    wait_start = simulation.env.now
                    yield arrived
                    worker.record_wait(wait_start)
                    yield averaged
                    yield simulation.env.timeout(averager.cost.time_after)
                    steps_done = floor(period_start + progress)
                    simulation.record_event("take", worker.index, steps=steps_done, target=chunk)
                    averager.record_average(worker)
                    worker.record_staleness(0)
            if completed < period:
                yield worker.compute_until(period_start + period)


def get_parameter_chunks(context: SimulationContext) -> tuple[ParameterChunk, ...]:
    """Return the chunks in which workers send their parameters."""
    if context.sync.by_layer:
        return layer_chunks(context.median_step, context.sync.fragments)
    return equal_chunks(context.sync.fragments)


def build_averaging_schedule(
    period: int, num_fragments: int, delay: int, chunks: Sequence[ParameterChunk]
) -> tuple[AveragingAction, ...]:
    """Return when a worker sends and awaits each parameter chunk in a period, in order.

    Args:
        period: Steps between two averages of the same parameters.
        num_fragments: Parts of the parameters, due at evenly spaced steps of the period.
        delay: Steps between sending and waiting. It must be below `period`.

    >>> [tuple(a) for a in build_averaging_schedule(4, 2, 1, equal_chunks(2))]
    [(1.0, True, 1), (2.0, False, 0), (3.0, True, 0), (4.0, False, 1)]
    """
    actions = []
    for index, chunk in enumerate(chunks):
        due_step = max(period * (chunk.fragment + 1) // num_fragments, 1)
        wait_at = due_step + delay + chunk.needed_at
        if wait_at > period:  # it wraps around to the next period
            wait_at -= period
        actions.append(AveragingAction(due_step - 1 + chunk.ready_at, False, index))
        actions.append(AveragingAction(wait_at, True, index))
    return tuple(sorted(actions))
