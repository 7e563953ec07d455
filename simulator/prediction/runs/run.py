"""A run: workers on one clock, until the rate of each is known."""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import Any

import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Pace, Worker, after
from rehearsal.topologies.units import Ratio, Seconds

Process = Generator[simpy.Event, Any, None]
_WARM_UP = 2  # periods of a worker before its rate is taken
_NOISY = 20_000  # steps of all workers, at least, where their times are random
_LAPS = 3  # periods after that, on average over workers, at least
_STEPS = 2000  # of all workers in these periods, at least


class Run:
    """Workers of a scheme on one clock.

    Fields:
        setting: what the run is of.
        clock: of all that happens.
        workers: in order.
    """

    def __init__(self, setting: Setting, period: int, *, in_step: bool = False) -> None:
        """Begin with idle workers.

        Args:
            setting: what the run is of.
            period: steps after which what a worker does repeats itself [1].
            in_step: whether all workers wait for each other in every period, so that
                all periods are alike if steps are.
        """
        self.setting = setting
        self.clock = Clock()
        self.workers = [
            Worker(self.clock, number, setting.times(number), _WARM_UP * period)
            for number in range(setting.workers.count)
        ]
        self._unknown = len(self.workers)
        steps = _NOISY if setting.is_random else _STEPS
        if in_step and not setting.is_random:
            steps = 0
        self._laps = max(_LAPS * len(self.workers), steps // period)
        self._over = self.clock.event()
        self._cycle: int | None = None
        self._before: tuple[Run, Ratio] | None = None

    @property
    def paces(self) -> tuple[Pace, ...]:
        """What each worker does in a second."""
        own = tuple(worker.pace() for worker in self.workers)
        if self._before is None:
            return own
        first, share = self._before
        return tuple(map(partial(after, share=share), first.paces, own))

    def follow(self, first: Run, share: Ratio) -> None:
        """Let workers begin otherwise.

        Args:
            first: what they do at first.
            share: of their steps that they do so [1].
        """
        self._before = first, share

    def go(
        self,
        work: Callable[[Worker], Process],
        *,
        is_spread: bool,
        cycle: int | None = None,
    ) -> None:
        """Let all workers work until the rate of each is known.

        Args:
            work: what a worker does, without end.
            is_spread: whether they begin one after the other over the time of a step,
                as workers do that never wait for each other.
            cycle: steps after which `work` repeats, if it draws no random numbers and
                has no timers of its own. A history is then extrapolated [1].
        """
        self._cycle = None if self.setting.is_random else cycle
        spread = self.setting.step_time / len(self.workers) if is_spread else 0.0
        for worker in self.workers:
            self.clock.process(_later(self.clock, worker.number * spread, work(worker)))
        self.clock.run(until=self._over)

    def note(
        self, what: What, worker: int, *, steps: int | None = None, other: int = 0
    ) -> None:
        """Note what happens to parameters, if the run has a history.

        Args:
            what: happens.
            worker: number of the one to whom, or by whom.
            steps: that it has done by then; all that it has begun if left out [1].
            other: see `Happening`.
        """
        history = self.setting.history
        if history is None:
            return
        done = self.workers[worker].steps if steps is None else steps
        history.add(Happening(self.clock.now, what, worker, done, other))

    def lap(self, worker: Worker) -> None:
        """Note the end of a worker's period; the last one that counts ends the run.

        A run with a history ends when that is full.
        """
        history = self.setting.history
        if history is not None:
            if self._cycle:
                history.extrapolate(self._cycle)
            if history.is_full and not self._over.triggered:
                self._over.succeed()
            return
        was_known = worker.is_known
        worker.lap()
        if not worker.is_known:
            return
        self._unknown -= not was_known
        self._laps -= 1
        if self._laps <= 0 and not self._unknown and not self._over.triggered:
            self._over.succeed()


def _later(clock: Clock, delay: Seconds, work: Process) -> Process:
    """Some work that begins after a delay."""
    yield clock.timeout(delay)
    yield from work
