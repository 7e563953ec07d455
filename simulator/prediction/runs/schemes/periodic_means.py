"""Local SGD and DiLoCo: workers step alone, and from time to time all take their mean.

    worker:  H steps; then all-reduce the mean of (last common parameters - its own)
    DiLoCo:  the common parameters take an outer step of Nesterov's along that mean
    streaming: the parameters are F fragments, each sent every H steps, at even offsets
    overlap:   a mean is waited for tau steps after its fragment was due
    by layer:  each layer is sent once its last backward pass is over, and waited for by
               the forward pass that comes to it
    two levels: groups of workers take a mean of their own every H steps, and every so
                many times all of them together
    post-local: at the beginning of a run, all take their mean in every step

Optimizer states stay with each worker. A mean begins when the last worker is there;
means go one after the other.

Source: Stich, arXiv:1805.09767; Lin et al., arXiv:1808.07217; Douillard et al.,
arXiv:2311.08105 and arXiv:2501.18512, algorithm 2.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import reduce
from math import ceil, floor
from operator import add
from typing import TYPE_CHECKING, ClassVar, NamedTuple

import simpy
from typing_extensions import override

from rehearsal.simulator.planning.tables.schemes import synchronous_periods
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.runs.all_reduce import Sums
from rehearsal.simulator.prediction.runs.means import Exchange, Mean, Means, mean_bytes
from rehearsal.simulator.prediction.runs.pieces import Piece, layer_pieces, whole_fragments
from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.scheme import Scheme
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.transfers import Transfer
from rehearsal.simulator.prediction.runs.worker import Pace, Worker
from rehearsal.topologies.units import Bytes, Count, PerSecond

if TYPE_CHECKING:
    from rehearsal.topologies.graphs.arrays import Floats


class Stop(NamedTuple):
    """What a worker does with a piece of its parameters at some moment of its period.

    Fields:
        moment: steps done by then [1].
        is_end: whether it takes the mean, rather than send its part.
        piece: which.
    """

    moment: Count
    is_end: bool
    piece: int


class PeriodicMeans(Scheme):
    """Workers that take the mean of their parameters."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, setting: Setting) -> None:
        """Price the mean of each piece."""
        keys, parts, pieces = setting.keys, setting.keys.fragments, pieces_of(setting)
        super().__init__(setting)
        self._pieces = pieces
        self._of_all = Means(setting, Sums(setting), pieces)
        self._of_groups = self._of_all
        if keys.global_period > 1:
            self._of_groups = Means(setting, Sums(setting, in_groups=True), pieces)
        steps, early = keys.period * keys.global_period, keys.synchronous_share
        means = steps * early + 1 - early  # of all workers, in as many steps
        self.steps_per_update = steps * setting.workers.count / means
        copies = 2 if keys.spec.has_outer_step else 1  # outer ones, and their momentum
        self.device_bytes: Bytes = copies * setting.parameter_bytes * setting.share / parts

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        keys = self._setting.keys
        if keys.synchronous_share == 1:
            return self._run(1, 1)
        run = self._run(keys.period, keys.global_period)
        if keys.synchronous_share:
            run.follow(self._run(1, 1), keys.synchronous_share)
        return run

    @override
    def transfers(self, paces: Sequence[Pace]) -> Sequence[Transfer]:
        """All-reduces of every piece, among all workers and within groups."""
        rates = self._rates(paces)
        return [each for means, rate in rates for each in means.transfers(rate)]

    def on_links(self, paces: Sequence[Pace]) -> Floats:
        """Bytes a second on every link between the plan's nodes."""
        rates = self._rates(paces)
        return reduce(add, (rate * means.on_links() for means, rate in rates))

    @override
    def _ledger(self) -> Iterator[LedgerRow]:
        """One all-reduce per fragment or layer, and per group."""
        setting, keys = self._setting, self._setting.keys
        if setting.workers.count == 1:
            return
        early, periods = synchronous_periods(keys).as_integer_ratio()
        means = (keys.global_period - 1) * (keys.groups or 1) + 1
        means = early * keys.period * keys.global_period + (periods - early) * means
        size = means * mean_bytes(setting)
        yield LedgerRow("all-reduce", "data", size, means * len(self._pieces))

    def _rates(self, paces: Sequence[Pace]) -> Iterator[tuple[Means, PerSecond]]:
        """How often a worker takes the mean of all, and that of its group."""
        keys, steps = self._setting.keys, sum(pace.steps for pace in paces)
        yield self._of_all, steps / self.steps_per_update
        if keys.global_period > 1:
            local = (1 - keys.synchronous_share) * steps / len(paces)
            yield self._of_groups, local / keys.period * (1 - 1 / keys.global_period)

    def _run(self, period: int, rounds: int) -> Run:
        """A run whose periods are alike.

        Args:
            period: steps from one mean to the next [1].
            rounds: periods from one mean of all workers to the next [1].
        """
        keys = self._setting.keys
        run = Run(self._setting, period * rounds, in_step=True)
        order = stops(period, keys.fragments, keys.overlap_steps, self._pieces)
        of_all, members = self._of_all.begin(run.clock), self._of_groups.members
        groups = [
            self._of_groups.begin(run.clock) for _ in range(self._setting.workers.count // members)
        ]

        def work(worker: Worker) -> Process:
            means = [groups[worker.number // members]] * (rounds - 1) + [of_all]
            return _work(run, period, order, means, worker)

        run.go(work, is_spread=False)
        return run


def _work(
    run: Run, period: int, order: Sequence[Stop], rounds: Sequence[Sequence[Mean]], worker: Worker
) -> Process:
    """What a worker does, round after round.

    Args:
        run: of all workers.
        period: steps of a round [1].
        order: when it sends pieces and takes their means.
        rounds: the means that it takes in each, by piece.
        worker: that works.
    """
    ends: dict[int, tuple[simpy.Event, simpy.Event, Exchange]] = {}
    while True:
        run.lap(worker)
        for means in rounds:
            begin, done = worker.steps, 0.0
            for moment, is_end, piece in order:
                if moment > done:
                    yield worker.compute_to(begin + moment)
                    done = moment
                if not is_end:
                    done_by = ceil(begin + moment)
                    run.note("join", worker.number, steps=done_by, other=piece)
                    ends[piece] = *means[piece].join(), means[piece].exchange
                elif piece in ends:
                    arrived, over, exchange = ends.pop(piece)
                    since = run.clock.now
                    yield arrived
                    worker.waited(since)
                    yield over
                    yield run.clock.timeout(exchange.move)
                    done_by = floor(begin + moment)
                    run.note("take", worker.number, steps=done_by, other=piece)
                    worker.exchanged(exchange.sent)
                    worker.applied(0)
            if done < period:
                yield worker.compute_to(begin + period)


def pieces_of(setting: Setting) -> tuple[Piece, ...]:
    """What workers send as one."""
    if setting.keys.by_layer:
        return layer_pieces(setting.step, setting.keys.fragments)
    return whole_fragments(setting.keys.fragments)


def stops(period: int, fragments: int, delay: int, pieces: Sequence[Piece]) -> tuple[Stop, ...]:
    """When pieces are sent and taken within a period, in order.

    Args:
        period: H, steps between two means of a fragment [1].
        fragments: F, which are due at steps H / F, 2 H / F, … H [1].
        delay: tau, steps from sending to taking, below H [1].
        pieces: of the fragments.

    >>> [tuple(stop) for stop in stops(4, 2, 1, whole_fragments(2))]
    [(1.0, True, 1), (2.0, False, 0), (3.0, True, 0), (4.0, False, 1)]
    """
    found = []
    for number, piece in enumerate(pieces):
        due = max(period * (piece.fragment + 1) // fragments, 1)
        taken = due + delay + piece.needed
        found.append(Stop(due - 1 + piece.ready, False, number))
        found.append(Stop(taken - period * (taken > period), True, number))
    return tuple(sorted(found))
