"""A run: workers on one clock, until the rate of each is known."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from functools import partial
from time import process_time
from typing import Any

import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.prediction.runs.history import Happening, What
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Pace, Worker, after
from rehearsal.simulator.process.limits import Effort, check_limits, cpu_time_limit
from rehearsal.topologies.units import Ratio, Seconds, format_duration

Process = Generator[simpy.Event, Any, None]
_WARM_UP = 2  # periods of a worker before its rate is taken
_NOISY = 20_000  # steps of all workers, at least, where their times are random
_LAPS = 3  # periods after that, on average over workers, at least
_STEPS = 2000  # of all workers in these periods, at least
_SLICE = 64  # events between two looks at the CPU time
_PROBE = 1 / 60  # of the CPU time limit, between two projections
_MARGIN = 2  # times the limit; the pace of a run is not quite even
_SETTLED = 100  # events per worker, after which their common start no longer counts
_PERIOD_KEYS = ("n_push", "n_fetch", "bound", "period", "portions")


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
        self._period = period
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
        self, work: Callable[[Worker], Process], *, is_spread: bool, cycle: int | None = None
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
        self._run_within_limit()

    def _run_within_limit(self) -> None:
        """Run to the end, unless the pace so far shows that this takes far too long.

        How many events a run needs depends on how its workers hold each other up, which
        is not known in advance.

        Raises:
            TooExpensive: the projected CPU time is well beyond the limit.
        """
        limit, began, events = cpu_time_limit(), process_time(), 0
        due, step, over = limit * _PROBE, self.clock.step, self._over
        while over.callbacks is not None:
            step()
            events += 1
            if events % _SLICE or (spent := process_time() - began) < due:
                continue
            due = spent + limit * _PROBE
            efforts = self._projections(spent, events)
            check_limits(each for each in efforts if each.time > _MARGIN * limit)

    def _projections(self, spent: Seconds, events: int) -> Iterator[Effort]:
        """CPU time of the whole run, from the least that is left to do."""
        keys, history = self.setting.keys, self.setting.history
        count, done = len(self.workers), sum(each.steps for each in self.workers)
        needed = _WARM_UP * self._period * count
        if history is not None and not self._cycle:  # else it may be extrapolated
            needed = history.steps
        if _LAPS * count < done < needed:
            names = [name for name in _PERIOD_KEYS if name in keys.spec.keys]
            name = max(names, key=lambda name: getattr(keys, name) or 0, default=None)
            yield Effort(
                spent * needed / done,
                f"synchronization.{name or 'scheme'}",
                f"{needed:,} steps of {count:,} workers must be simulated",
                "use fewer workers, or fewer steps until their exchanges repeat",
            )
        elif keys.spec.never_waits(keys) and events > _SETTLED * count and done and self.clock.now:
            begun = (each.current for each in self.workers if each.steps)
            ends, times = zip(*begun, strict=True)
            steps = needed if history else max(needed, self._laps)
            # Workers that have not begun may be the fastest.
            least = min(times) if len(times) == count else self.setting.step_time
            end = max(least * steps / count, 0.0 if history else max(ends))
            yield Effort(
                spent * end / self.clock.now,
                "synchronization.scheme",
                "workers exchange parameters very often during the slowest one's step"
                f" of {format_duration(max(times))}",
                "shorten that step with a smaller batch or milder stragglers",
            )

    def note(self, what: What, worker: int, *, steps: int | None = None, other: int = 0) -> None:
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
