"""Record what a scheme function does on every worker, and find the cycle in which it repeats.

A few rounds of all workers show that their messages match. Rare exchanges and slowly growing memory
would go unseen in those, so a few workers also run alone for thousands of rounds.

The step time is that of the cycle; only `learn` also times a first phase. Phases that start after
the recorded rounds are not timed. Without a cycle, the time is a mean over thousands of rounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import chain
from math import lcm
from typing import NamedTuple

from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.prediction.workers.gossip_graphs import metropolis_weight, reverse_graph
from rehearsal.simulator.prediction.workers.scheme_rounds import (
    MAX_ROUNDS,
    LoneWorker,
    MemoryLog,
    Round,
    RoundLog,
    has_messages,
    iter_messages,
    run_alone,
)
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction
from rehearsal.simulator.primitives.scheme_functions.program import (
    SchemeProgram,
    check_delegation,
    scheme_error,
)
from rehearsal.simulator.primitives.scheme_functions.usage import PLAIN, Form

_CHECKED_ROUNDS = 1200  # over all workers, even if their cycle is short
_CHECKED_VECTORS = 1 << 17  # limits those rounds if each has many slices
_SAMPLE_ROUNDS = 1 << 14  # over all workers, of a function without a cycle
_MIN_SAMPLE_ROUNDS = 40  # of each worker
_MIN_SAMPLE_EXCHANGES = 10


class Recording(NamedTuple):
    """The actions of a scheme function.

    Fields:
        lead_in: The first rounds, until the workers start to repeat themselves.
        cycle: The rounds that they then repeat. Unless `is_periodic`, as with random peers,
            they are a sample from the first round on.
        num_examined: The rounds on which that rests. A phase that starts later is not seen.
        reads_graph: Whether the actions may depend on the workers' neighbours.
    """

    program: SchemeProgram
    lead_in: Sequence[Round]
    cycle: Sequence[Round]
    is_periodic: bool
    num_examined: int
    memory_logs: frozenset[MemoryLog]
    reads_graph: bool

    @property
    def cycle_steps(self) -> tuple[int, ...]:
        """Each worker's steps in one cycle."""
        by_worker = zip(*self.cycle, strict=True)
        return tuple(sum(action.steps for action in chain(*rounds)) for rounds in by_worker)

    @property
    def period_rounds(self) -> int:
        """The rounds that a real run times together: the cycle, or else a few exchanges."""
        if self.is_periodic:
            return len(self.cycle)
        return _MIN_SAMPLE_EXCHANGES * len(self.cycle) // sum(map(has_messages, self.cycle))

    @property
    def period_steps(self) -> tuple[float, ...]:
        """Each worker's mean number of steps in those rounds."""
        return tuple(steps * self.period_rounds / len(self.cycle) for steps in self.cycle_steps)

    def list_averaged_forms(self) -> list[Form | None]:
        """Return the distinct forms that are all-reduced, with None for a number."""
        messages = iter_messages((*self.lead_in, *self.cycle))
        return [*dict.fromkeys(each.form for _, each in messages if each.peer is None)]

    def bound_steps(self, num_periods: int) -> int:
        """Return the most steps that a worker can take in the lead-in and that many periods."""
        most = max(sum(each.steps for each in own) for own in chain(*self.lead_in, *self.cycle))
        return most * (len(self.lead_in) + num_periods * self.period_rounds)


def build_program(sync: SynchronizationSection, graph: NeighborLists) -> SchemeProgram:
    """Return a plan's scheme function for workers with the given neighbours."""
    assert isinstance(sync.scheme, SchemeFunction)
    senders = reverse_graph(graph)  # in-degrees keep the sum of a worker's weights below 1
    weights = tuple(
        tuple((peer, metropolis_weight(senders, rank, peer)) for peer in peers)
        for rank, peers in enumerate(senders)
    )
    return SchemeProgram(sync.scheme, sync.function_arguments, tuple(map(tuple, graph)), weights)


@lru_cache(maxsize=8)
def record_program(program: SchemeProgram) -> Recording:
    """Check and record a scheme function.

    Raises:
        PlanError: The function fails, deadlocks or misuses its worker.
    """
    check_delegation(program.function.load())
    num_workers = len(program.graph)
    log = RoundLog(program)
    log.extend(2)
    log.extend(min(_CHECKED_ROUNDS // num_workers, _CHECKED_VECTORS // log.vectors_per_round))
    degrees = [*map(len, program.graph)]  # a worker that takes turns with more peers repeats later
    probes = {0, degrees.index(min(degrees)), degrees.index(max(degrees))}
    lone_workers = {rank: run_alone(program, rank) for rank in probes}
    cycles = [_find_cycle(lone.rounds) for lone in lone_workers.values()]
    num_examined = min(len(lone.rounds) for lone in lone_workers.values())
    start = max(start for start, _ in cycles)
    length = lcm(*(length for _, length in cycles))
    rows = log.extend(start + 2 * length) if 0 < length <= MAX_ROUNDS else []
    if not rows or rows[start + length :] != rows[start:-length]:
        rows = log.extend(min(max(_SAMPLE_ROUNDS // num_workers, _MIN_SAMPLE_ROUNDS), MAX_ROUNDS))
        start, length = _find_cycle(rows) if length else (0, 0)
        num_examined = len(rows)
    cycle = rows[start : start + length] if length else rows
    if not length and sum(map(has_messages, rows)) < _MIN_SAMPLE_EXCHANGES:
        problem = f"{program.function} exchanges too rarely to show a pattern in {len(rows)} rounds"
        raise scheme_error(problem, "take several steps in a round, with step(count)")
    memory_logs = _log_memory(program, log, lone_workers)
    recording = Recording(
        program, rows[:start], cycle, length > 0, num_examined, memory_logs, log.reads_graph
    )
    if 0 in (steps := recording.cycle_steps):
        problem = f"worker {steps.index(0)} takes no steps in {program.function}"
        raise scheme_error(problem, "all workers train, since a function cannot have servers")
    return recording


def _log_memory(
    program: SchemeProgram, log: RoundLog, lone_workers: dict[int, LoneWorker]
) -> frozenset[MemoryLog]:
    """Return the workers' memory logs, up to the round in which they hold the most vectors."""
    # The workers that have run alone may not be those that collect vectors.
    gains = [max(live) - max(live[: len(live) // 2]) for live in log.num_live]
    suspect = gains.index(max(gains))
    if suspect not in lone_workers:
        lone_workers = lone_workers | {suspect: run_alone(program, suspect)}
    for rank, lone in lone_workers.items():
        _check_growth(program, rank, lone.num_live)
    live = max((lone.num_live for lone in lone_workers.values()), key=max)
    # A step of the following round holds those vectors too.
    log.extend(min(live.index(max(live)) + 2, _SAMPLE_ROUNDS // len(program.graph)))
    # Many workers cannot all run that far. The vectors that they have yet to add count as whole.
    num_missing = max(max(live) - max(map(max, log.num_live)), 0)
    missing: MemoryLog = (("allocate", PLAIN, 1),) * num_missing
    return frozenset(missing + each for each in log.collect_memory_logs())


def _check_growth(program: SchemeProgram, rank: int, live: Sequence[int]) -> None:
    """Refuse a worker whose number of vectors, given by round, does not stop growing."""
    # The fewest vectors in a quarter of the rounds do not depend on cycles or chance.
    quarter = len(live) // 4
    second = min(live[quarter : 2 * quarter])
    third = min(live[2 * quarter : 3 * quarter])
    fourth = min(live[3 * quarter : 4 * quarter])
    if second < third < fourth:
        problem = (
            f"the vectors of {program.function} grow until any GPU is out of memory:"
            f" worker {rank} holds {live[-1]:,} after {len(live):,} rounds"
        )
        raise scheme_error(problem, "keep a running sum, or a deque with a maxlen")


def _find_cycle(rounds: Sequence[object]) -> tuple[int, int]:
    """Return the start and length of a cycle that fills the second half; (0, 0) if there is none.

    >>> _find_cycle("xyababababa"), _find_cycle("aaaaabaaaa")
    ((2, 2), (0, 0))
    """
    tail = rounds[len(rounds) // 2 :]
    for length in range(1, len(tail) // 2 + 1):
        if tail[length:] == tail[:-length]:
            differing = (i for i in range(len(rounds) // 2) if rounds[i] != rounds[i + length])
            return max(differing, default=-1) + 1, length
    return 0, 0
