"""Run a scheme function without values, on all workers or on one alone, and log its rounds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, takewhile
from typing import NamedTuple

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.primitives.scheme_functions.execution import Execution
from rehearsal.simulator.primitives.scheme_functions.extents import UNKNOWN, WHOLE
from rehearsal.simulator.primitives.scheme_functions.program import SchemeProgram, scheme_error
from rehearsal.simulator.primitives.scheme_functions.requests import Batch, Request, RequestKind
from rehearsal.simulator.primitives.scheme_functions.usage import (
    Form,
    MemoryEvent,
    Storage,
    VectorUsage,
    VectorWork,
)
from rehearsal.simulator.primitives.scheme_functions.vector import Vector
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.units import Seconds

MAX_ROUNDS = 4096  # of a worker that runs alone
_MAX_CALLS = 1 << 17  # likewise, for rounds of many yields, messages or slices
_MIN_ROUNDS = 8
_TIME_PER_CALL: Seconds = 1e-4  # of CPU time, to record and simulate a worker's round or message
_VECTORS_PER_CALL = 8  # which take about as long to create


class Message(NamedTuple):
    """One end of a message, without its value.

    Fields:
        form: None for a number, and for a receive, whose size is that of its send.
    """

    kind: RequestKind
    peer: int | None
    form: Form | None


class Action(NamedTuple):
    """A `Batch` without its values."""

    work: VectorWork
    groups: tuple[tuple[Message, ...], ...]
    steps: int
    num_unawaited: int


Round = tuple[tuple[Action, ...], ...]
"""The actions of each worker in one round."""

_MemoryEntry = tuple[MemoryEvent, Form, int]
MemoryLog = tuple[_MemoryEntry, ...]
"""What happens to a worker's memory, each event with the form and the copies that it concerns."""


class _NoValues:
    """The `Replica` of a prediction."""

    lr = 0.1

    def read(self) -> None:
        """Return no parameters."""

    def write(self, data: None) -> None:
        """Ignore the parameters."""


class RoundLog:
    """The rounds of all workers so far.

    Fields:
        received: The vectors that each worker has received, in the order of its receives.
        num_live: The number of vectors of each worker after each round.
    """

    def __init__(self, program: SchemeProgram) -> None:
        self._program = program
        self._actions: list[list[Action]] = [[] for _ in program.graph]
        self._rows: list[Round] = []
        self.received: list[list[Storage]] = [[] for _ in program.graph]
        self.num_live: list[list[int]] = [[] for _ in program.graph]
        self._execution = Execution(program, [_NoValues()] * len(program.graph), self._add_batch)
        self._usages: list[VectorUsage] = [batcher.usage for batcher in self._execution.batchers]
        for usage in self._usages:
            usage.log = []
        self._memory_logs: list[list[_MemoryEntry]] = [[] for _ in program.graph]
        self._entries: dict[_MemoryEntry, _MemoryEntry] = {}  # many slices repeat a few of them

    def extend(self, num_rounds: int) -> list[Round]:
        """Run on until there are at least `num_rounds`, and return all."""
        while len(self._rows) < num_rounds:
            try:
                self._execution.run_round()
            except PlanError as error:
                _check_shared_choices(self._program, error)
                raise
            self._rows.append(tuple(map(tuple, self._actions)))
            self._actions = [[] for _ in self._actions]
            self._move_memory_events()
            self._check_cost(num_rounds)
        return self._rows.copy()

    @property
    def vectors_per_round(self) -> int:
        """How many vectors all workers have created in a mean round; at least 1."""
        return max(sum(usage.num_created for usage in self._usages) // len(self._rows), 1)

    @property
    def reads_graph(self) -> bool:
        """Whether any worker has asked for the neighbours."""
        return any(batcher.reads_graph for batcher in self._execution.batchers)

    def collect_memory_logs(self) -> frozenset[MemoryLog]:
        """Return the distinct memory logs of the workers."""
        return frozenset(map(tuple, self._memory_logs))

    def _move_memory_events(self) -> None:
        """Log each worker's events, up to a receive of the next round, whose size is not known."""
        for usage, memory_log in zip(self._usages, self._memory_logs, strict=True):
            assert usage.log is not None
            known = [*takewhile(lambda event: event[1].form.extent != UNKNOWN, usage.log)]
            del usage.log[: len(known)]
            for event, storage in known:
                entry = event, storage.form, storage.copies
                memory_log.append(self._entries.setdefault(entry, entry))

    def _check_cost(self, num_rounds: int) -> None:
        num_workers = len(self._actions)
        num_calls = max(num_workers, self.vectors_per_round // _VECTORS_PER_CALL)
        num_calls += len([*iter_messages(self._rows[-1:])])
        time = num_rounds * num_calls * _TIME_PER_CALL
        cause = f"{num_rounds:,} rounds of {num_workers:,} workers must be simulated"
        hint = "use fewer workers, neighbors or slices"
        check_limits([SimulationCost(time, "synchronization.scheme", cause, hint)])

    def _add_batch(self, rank: int, batch: Batch) -> None:
        self._actions[rank].append(_to_action(batch))
        if batch.ends_round:
            self.num_live[rank].append(self._usages[rank].live)
        for request in chain(*batch.groups):
            if request.kind == "recv" and isinstance(request.value, Vector):
                self.received[rank].append(request.value.storage)


class LoneWorker(NamedTuple):
    """The rounds of a worker whose messages all arrive, and its vectors after each round."""

    rounds: list[Sequence[Action]]
    num_live: list[int]


def run_alone(program: SchemeProgram, rank: int) -> LoneWorker:
    """Run one worker for thousands of rounds."""
    lone = LoneWorker([], [])
    batcher, batches = program.start(rank, _NoValues())
    actions = []
    num_calls = 0
    for batch in _answer_messages(batches):
        num_calls += 1 + sum(map(len, batch.groups))
        actions.append(_to_action(batch))
        if not batch.ends_round:
            continue
        lone.rounds.append(actions)
        lone.num_live.append(batcher.usage.live)
        actions = []
        work = max(num_calls, batcher.usage.num_created // _VECTORS_PER_CALL)
        if len(lone.rounds) == MAX_ROUNDS or (
            work > _MAX_CALLS and len(lone.rounds) >= _MIN_ROUNDS
        ):
            break
    return lone


def _answer_messages(batches: Iterable[Batch]) -> Iterator[Batch]:
    """Yield the batches of a worker that runs alone. The numbers that it gets are 1."""
    for batch in batches:
        for request in chain(*batch.groups):
            if request.kind != "send" and not request.is_vector:
                request.data = 1.0
        yield batch


def _check_shared_choices(program: SchemeProgram, error: PlanError) -> None:
    """Raise `error` with another hint if two copies of one worker make different choices.

    They then draw from an unseeded generator, or take turns at a global one of any library.
    """
    if error.__cause__:  # the function has raised an exception
        return
    first, second = (_answer_messages(program.start(0, _NoValues())[1]) for _ in range(2))
    try:
        agree = [_to_action(next(first)) == _to_action(next(second)) for _ in range(MAX_ROUNDS)]
    except PlanError:  # it is at fault even alone
        return
    if not all(agree):
        hint = (
            "workers draw different numbers from an unseeded generator, or from a global one, which"
            " they share in a prediction; draw from rng = random.Random(0)"
        )
        raise scheme_error(error.faults[0].problem, hint) from None


def _to_action(batch: Batch) -> Action:
    groups = tuple(tuple(map(_to_message, group)) for group in batch.groups)
    steps = batch.compute.steps if batch.compute else 0
    return Action(batch.work, groups, steps, batch.num_unawaited)


def _to_message(request: Request) -> Message:
    if request.kind == "recv" or not isinstance(request.value, Vector):
        return Message(request.kind, request.peer, None)
    form = request.value.storage.form
    if form.extent == UNKNOWN:  # a worker that runs alone passes on what it has received
        form = form._replace(extent=WHOLE)
    return Message(request.kind, request.peer, form)


def has_messages(row: Round) -> bool:
    """Return whether any worker starts a message in a round."""
    return any(action.groups for actions in row for action in actions)


def iter_messages(rounds: Iterable[Round]) -> Iterator[tuple[int, Message]]:
    """Yield every send with its sender, and every all-reduce once."""
    for row in rounds:
        for rank, actions in enumerate(row):
            for message in chain.from_iterable(group for each in actions for group in each.groups):
                if message.kind == "send" or (message.kind == "all_reduce" and rank == 0):
                    yield rank, message


def iter_work(rounds: Iterable[Round]) -> Iterator[VectorWork]:
    """Yield the operators on vectors of every action."""
    return (action.work for row in rounds for actions in row for action in actions)
