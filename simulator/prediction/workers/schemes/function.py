"""The timing of a scheme that is a user's function, replayed from its recording.

Every message is a flow of its own, and every operator on vectors a separate pass over memory. A
gradient takes as long as a local step. The kernels of a compressed all-reduce count when it is
awaited, even those that run between its collectives.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, cycle
from typing import ClassVar, NamedTuple

from typing_extensions import override

from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.workers.common_pace import list_connected_groups
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.function_messages import FunctionMessages
from rehearsal.simulator.prediction.workers.scheme_recording import record_scheme
from rehearsal.simulator.prediction.workers.scheme_rounds import (
    Round,
    has_messages,
    iter_messages,
    iter_work,
)
from rehearsal.simulator.prediction.workers.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.workers.schemes.gossip import mean_pair_time
from rehearsal.simulator.prediction.workers.vector_costs import (
    count_buffer_bytes,
    count_send_bytes,
    list_collectives,
    time_codec_calls,
    time_vector_work,
)
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker, WorkerRates
from rehearsal.simulator.prediction.workers.worker_all_reduce import WorkerAllReduce
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.simulator.prediction.workers.worker_transfers import WorkerTransfer
from rehearsal.simulator.primitives.scheme_functions.usage import Form
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Bytes

_Rounds = Sequence[tuple[Round, bool]]  # with whether each is an update
_NUM_SAMPLE_PERIODS = 5  # a simulation has at least this many, so it passes once over a sample


class _MessageKind(NamedTuple):
    """Messages that share a row of the report. A send has no `collective`."""

    payload: str
    size: Bytes
    collective: WorkerAllReduce | None

    @property
    def op(self) -> Pattern:
        return self.collective.pattern if self.collective else "send"


class FunctionScheme(SchemeTiming):
    """A user's function. An update is a round with messages, or any round if none has them."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, context: SimulationContext) -> None:
        super().__init__(context)
        self._recording = recording = record_scheme(context.plan, context.seed)
        self._num_updates = sum(map(has_messages, recording.cycle))
        num_updates = self._num_updates or len(recording.cycle)
        self.steps_per_update = sum(recording.cycle_steps) / num_updates
        self._collectives = list_collectives(context, recording.list_averaged_forms())
        self._kernel_times = time_vector_work(context, (*recording.lead_in, *recording.cycle))
        calls = Counter(work.codec_calls for work in iter_work(recording.cycle))
        codec_time = sum(count * time_codec_calls(context, each) for each, count in calls.items())
        self.codec_time = codec_time / sum(recording.cycle_steps)
        self.rounds_examined = recording.num_examined
        self._messages = [*iter_messages(recording.cycle)]
        graph = recording.program.graph
        edges = {(rank, peer) for rank, peers in enumerate(graph) for peer in peers}
        if {*self._list_pairs()} == edges:
            self.neighbors = graph
        self.buffer_bytes = count_buffer_bytes(context, recording.memory_logs)

    @override
    def simulate(self) -> WorkerSimulation:
        recording = self._recording
        history = self._context.history
        num_periods = 1 if recording.is_periodic else _NUM_SAMPLE_PERIODS
        simulation = WorkerSimulation(
            self._context, max(min(recording.cycle_steps) // num_periods, 1)
        )
        messages = FunctionMessages(
            simulation, (*recording.lead_in, *recording.cycle), self._collectives
        )
        rounds = [(row, has_messages(row) or not self._num_updates) for row in recording.cycle]
        lead_in = [(row, has_messages(row)) for row in recording.lead_in] if history else []
        period = 1 if history else len(rounds) // num_periods
        loop = partial(self._worker_loop, simulation, messages, (lead_in, rounds), period)
        is_repeated = recording.is_periodic and not history
        simulation.run_workers(loop, stagger=False, cycle_steps=1 if is_repeated else None)
        return simulation

    def _worker_loop(
        self,
        simulation: WorkerSimulation,
        messages: FunctionMessages,
        rounds: tuple[_Rounds, _Rounds],
        period: int,
        worker: SimulatedWorker,
    ) -> SimProcess:
        """Replay a worker's lead-in and then its cycle, measuring `period` rounds together."""
        for index, (row, is_update) in enumerate(chain(rounds[0], cycle(rounds[1]))):
            if index % period == 0:
                simulation.end_period(worker)
            for action in row[worker.index]:
                if kernel_time := self._kernel_times[action.work]:
                    yield simulation.env.timeout(kernel_time)
                messages.start(worker, action.groups)
                if action.steps:
                    yield worker.compute(action.steps)
                yield from messages.wait(worker, action.num_unawaited)
            if is_update:
                simulation.record_event("mix", worker.index, target=index)
                worker.record_staleness(0)

    def _list_pairs(self) -> list[tuple[int, int]]:
        return [(rank, each.peer) for rank, each in self._messages if each.peer is not None]

    @override
    def list_coupled_groups(self) -> Sequence[Sequence[int]]:
        if not self._recording.is_periodic:  # random peers spread a wait within a few rounds
            return ()
        return list_connected_groups(self._context.num_workers, self._list_pairs())

    @override
    def transfers(self, worker_rates: Sequence[WorkerRates]) -> Sequence[WorkerTransfer]:
        """Return the sends and the collectives, of vectors and of numbers."""
        context = self._context
        steps_per_s = sum(rates.steps_per_s for rates in worker_rates)
        cycles_per_s = steps_per_s / sum(self.steps_per_period())
        transfers = []
        for (name, size, collective), count in self._count_messages().items():
            rate = count * cycles_per_s
            if collective is None:
                time = mean_pair_time(context, self._list_pairs(), size)
                rate /= context.num_workers
                transfers.append(WorkerTransfer(name, "send", 2, size, rate, time))
            else:
                op = collective.pattern
                cost = collective.time(size), collective.algorithm(size)
                transfers.append(WorkerTransfer(name, op, context.num_workers, size, rate, *cost))
        return transfers

    @override
    def steps_per_period(self) -> tuple[int, ...]:
        return self._recording.cycle_steps

    @override
    def _comm_table(self) -> Iterator[CommTableRow]:
        counts = self._count_messages()
        for op in sorted({kind.op for kind in counts}):
            kinds = [kind for kind in counts if kind.op == op]
            num_bytes = sum(kind.size * counts[kind] for kind in kinds)
            yield CommTableRow(op, "data", num_bytes, sum(counts[kind] for kind in kinds))

    def _count_messages(self) -> Counter[_MessageKind]:
        """Return how many messages of each kind a cycle has."""
        counts: Counter[_MessageKind] = Counter()
        requests = Counter((each.kind, each.form) for _, each in self._messages)
        for (request, form), count in requests.items():
            name = _name_payload(form)
            if request == "send":
                counts[_MessageKind(name, count_send_bytes(self._context, form), None)] += count
                continue
            for collective, size in self._collectives[form]:
                counts[_MessageKind(name, size, collective)] += count
        return counts


def _name_payload(form: Form | None) -> str:
    if form is None:
        return "number"
    return form.encoding.method if form.encoding else "parameter"
