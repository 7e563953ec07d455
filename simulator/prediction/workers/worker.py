"""One simulated worker: its steps and the accounting of its time."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import islice, repeat
from math import ceil, fsum
from typing import TYPE_CHECKING, NamedTuple

import simpy

from rehearsal.units import Bytes, BytesPerSecond, Count, PerSecond, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.workers.shared_links import SharedLinks

_STEP_TOLERANCE = 2.0**-20  # in steps
_STEP_DIGITS = 6  # hides the rounding errors of the clock
_MAX_IDLE_PERIODS = 4  # in a row; a starved worker then skips its warm-up


class WorkerSnapshot(NamedTuple):
    """A worker's cumulative counters at one point in time. See `WorkerRates`."""

    time: Seconds
    steps: Count
    compute_time: Seconds
    wait_time: Seconds
    lost_steps: Count
    bytes_sent: Bytes
    bytes_received: Bytes


class SimulatedWorker:
    """A simulated group of devices that step together, with counters of its time and bytes.

    Fields:
        steps: Steps started so far.
        is_noiseless: Whether all its steps take the same time.
        staleness: Histogram of the staleness of its gradients, in updates.
        bytes_sent, bytes_received: Totals of its exchanges so far.
        sent_by_route: The amounts that it has put on the routes of `SharedLinks` so far.
        send_steps: Starts the traffic of some local steps, whose route has the worker's index.
    """

    def __init__(
        self, env: simpy.Environment, index: int, step_times: Iterator[Seconds], warmup_steps: int
    ) -> None:
        """Create an idle worker whose first `warmup_steps` are not measured."""
        self.index = index
        self.steps = 0
        self.is_noiseless = isinstance(step_times, repeat)
        self.staleness: Counter[int] = Counter()
        self.bytes_sent = self.bytes_received = 0.0
        self.sent_by_route: defaultdict[int, Count] = defaultdict(float)
        self.send_steps: Callable[[Count], simpy.Event] | None = None
        self._env = env
        self._step_times = step_times
        self._warmup_steps = warmup_steps
        self._progress = self._current_step_time = 0.0
        self._compute_time = self._wait_time = 0.0
        self._lost_steps = 0
        self._skipped_steps = 0.0  # the parts of aborted steps that never ran
        self._idle_periods = self._steps_at_last_period = 0
        self._busy_until = 0.0
        self._mean_step_time = 1.0  # of the last `compute`
        self._first_snapshot: WorkerSnapshot | None = None
        self._last_snapshot: WorkerSnapshot | None = None
        self._first_sent: dict[int, Count] = {}  # `sent_by_route` at the two snapshots
        self._last_sent: dict[int, Count] = {}
        self._period_staleness: list[int] = []  # since the last snapshot

    def compute(self, steps: int = 1) -> simpy.Event:
        """Start `steps` local steps and return the event of their completion."""
        duration = next(self._step_times) if steps == 1 else self._draw_duration(steps)
        self.steps += steps
        self._compute_time += duration
        self._busy_until = self._env.now + duration
        self._mean_step_time = duration / steps
        return self._run_steps(steps, duration)

    def _run_steps(self, steps: Count, duration: Seconds) -> simpy.Event:
        """Return the end of some steps, which other traffic may delay beyond their `duration`."""
        if self.send_steps is None:
            return self._env.timeout(duration)
        self.sent_by_route[self.index] += steps
        return self._env.timeout(duration) & self.send_steps(steps)

    def _draw_duration(self, steps: int) -> Seconds:
        """Return the total time of the next `steps` steps."""
        # Without noise all steps are equal, so a long period needs no loop.
        if self.is_noiseless:
            step_time: Seconds = next(self._step_times)
            return steps * step_time
        return fsum(islice(self._step_times, steps))

    @property
    def current_compute(self) -> tuple[Seconds, Seconds]:
        """The end time of the last `compute` call, and its mean time per step."""
        return self._busy_until, self._mean_step_time

    def abort_step(self, links: SharedLinks) -> None:
        """Stop before the end of the current step, and count the part that ran as lost."""
        # `compute` counted the whole step in advance.
        time_left = max(self._busy_until - self._env.now, 0.0)
        self._compute_time -= time_left
        skipped = round(time_left / self._mean_step_time, _STEP_DIGITS)
        self._skipped_steps += skipped
        if self.send_steps is not None:
            self.sent_by_route[self.index] -= max(links.cancel(self.index), skipped)
        self._lost_steps += 1

    @property
    def completed_steps(self) -> int:
        """The steps completed by now, assuming equal steps within a `compute` call."""
        remaining_steps = max(self._busy_until - self._env.now, 0) / self._mean_step_time
        return self.steps - ceil(remaining_steps - _STEP_TOLERANCE)

    def compute_until(self, progress: Count) -> simpy.Event:
        """Compute up to the fractional step count `progress`, and return that event."""
        steps_started = ceil(progress)
        duration = (min(progress, self.steps) - self._progress) * self._current_step_time
        if steps_started > self.steps:
            full_steps_time = self._draw_duration(steps_started - self.steps - 1)
            self._current_step_time = next(self._step_times)
            duration += full_steps_time + (1 - (steps_started - progress)) * self._current_step_time
        steps = progress - self._progress
        self.steps = steps_started
        self._progress = progress
        self._compute_time += duration
        return self._run_steps(steps, duration)

    def record_exchange(self, size: Bytes) -> None:
        """Count `size` bytes as both sent and received."""
        self.bytes_sent += size
        self.bytes_received += size

    def record_wait(self, wait_start: Seconds) -> None:
        """Count the time since `wait_start` as waiting for other workers."""
        self._wait_time += self._env.now - wait_start

    def record_wait_after_step(self, wait_start: Seconds) -> None:
        """Count the part of a wait that the worker's current step has not hidden."""
        if self._busy_until < self._env.now:
            self.record_wait(max(wait_start, self._busy_until))

    @property
    def is_measured(self) -> bool:
        """Whether the worker has completed a cycle of steps and exchanges after its warm-up."""
        return self._last_snapshot is not None

    @property
    def is_warm(self) -> bool:
        """Whether the worker's warm-up is over."""
        return self._first_snapshot is not None

    @property
    def useful_steps(self) -> int:
        """The steps started so far whose gradients were not discarded."""
        return self.steps - self._lost_steps

    def restart_measurement(self) -> None:
        """Count everything up to the end of the current period as warm-up."""
        self._first_snapshot = self._last_snapshot = None
        self.staleness.clear()

    def record_staleness(self, staleness: int) -> None:
        """Record that a gradient was applied `staleness` updates late."""
        self._period_staleness.append(staleness)

    def record_lost_step(self) -> None:
        """Record that the servers discarded the last push."""
        self._lost_steps += 1

    def end_period(self) -> None:
        """Snapshot the worker's counters at the end of a cycle of steps and exchanges."""
        snapshot = WorkerSnapshot(
            self._env.now,
            self.steps - self._skipped_steps,
            self._compute_time,
            self._wait_time,
            self._lost_steps - self._skipped_steps,
            self.bytes_sent,
            self.bytes_received,
        )
        was_idle = self.steps == self._steps_at_last_period
        self._idle_periods = self._idle_periods + 1 if was_idle else 0
        self._steps_at_last_period = self.steps
        if self._first_snapshot is not None:
            self._last_snapshot = snapshot
            self._last_sent = dict(self.sent_by_route)
            self.staleness.update(self._period_staleness)
        elif self.steps >= self._warmup_steps or self._idle_periods >= _MAX_IDLE_PERIODS:
            self._first_snapshot = snapshot
            self._first_sent = dict(self.sent_by_route)
        self._period_staleness.clear()

    def wait_longer(self, factor: Ratio) -> None:
        """Stretch the measured periods by `factor`, as if the worker had waited for the rest."""
        assert self._first_snapshot is not None
        assert self._last_snapshot is not None
        last = self._last_snapshot
        extra_time = (factor - 1) * (last.time - self._first_snapshot.time)
        self._last_snapshot = last._replace(
            time=last.time + extra_time, wait_time=last.wait_time + extra_time
        )

    def measure_rates(self) -> WorkerRates:
        """Return the worker's step rate, utilization and traffic since the end of its warm-up."""
        assert self._first_snapshot is not None
        assert self._last_snapshot is not None
        first_snapshot, last_snapshot = self._first_snapshot, self._last_snapshot
        elapsed = last_snapshot.time - first_snapshot.time
        # This relies on `WorkerSnapshot` and `WorkerRates` having the same field order.
        counters = zip(first_snapshot[1:], last_snapshot[1:], strict=True)
        return WorkerRates(*((end - start) / elapsed for start, end in counters))

    def iter_route_rates(self) -> Iterator[tuple[int, PerSecond]]:
        """Yield each route and the amount per second that the worker put on it after warm-up."""
        assert self._first_snapshot is not None
        assert self._last_snapshot is not None
        elapsed = self._last_snapshot.time - self._first_snapshot.time
        for route, amount in self._last_sent.items():
            yield route, (amount - self._first_sent.get(route, 0.0)) / elapsed


class WorkerRates(NamedTuple):
    """The measured throughput of one worker.

    Fields:
        compute_fraction: Fraction of time in local steps.
        wait_fraction: Fraction of time waiting for other workers. The rest is communication.
        lost_steps_per_s: Rate of steps whose gradients were discarded.
    """

    steps_per_s: PerSecond
    compute_fraction: Ratio
    wait_fraction: Ratio
    lost_steps_per_s: PerSecond
    sent_bytes_per_s: BytesPerSecond
    received_bytes_per_s: BytesPerSecond

    def stretch(self, factor: Ratio) -> WorkerRates:
        """Return the rates if everything takes `factor` times as long."""
        return self._replace(
            steps_per_s=self.steps_per_s / factor,
            lost_steps_per_s=self.lost_steps_per_s / factor,
            sent_bytes_per_s=self.sent_bytes_per_s / factor,
            received_bytes_per_s=self.received_bytes_per_s / factor,
        )


def combine_phases(first: WorkerRates, second: WorkerRates, fraction: Ratio) -> WorkerRates:
    """Return a worker's mean rates if `fraction` of its steps run at the rates `first`."""
    first_duration = fraction / first.steps_per_s
    second_duration = (1 - fraction) / second.steps_per_s
    rate_pairs = zip(first, second, strict=True)
    duration = first_duration + second_duration
    return WorkerRates(
        *((first_duration * a + second_duration * b) / duration for a, b in rate_pairs)
    )
