"""Run workers as SimPy processes until the throughput of each is measured.

A simulation ends when it has become periodic, when the standard error of its throughput is small,
or at its full length. It is extended if its workers' rates add up to more than a link can carry.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from functools import partial
from random import Random
from time import process_time
from typing import Any

import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.routing.typical_ecmp_hash import HostTraffic
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.cycle_log import CycleLog
from rehearsal.simulator.prediction.workers.parameter_history import (
    ParameterEvent,
    ParameterEventKind,
)
from rehearsal.simulator.prediction.workers.shared_links import SharedLinks
from rehearsal.simulator.prediction.workers.worker import (
    SimulatedWorker,
    WorkerRates,
    combine_phases,
)
from rehearsal.simulator.prediction.workers.worker_log import LoggedWorker, WorkerLog
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits, cpu_time_limit
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import PerSecond, Ratio, Seconds, format_duration

SimProcess = Generator[simpy.Event, Any, None]
_WARMUP_PERIODS = 2
_MIN_PERIODS_PER_WORKER = 3  # after warm-up, on average
# The full length of a simulation, over all workers and after warm-up.
_MAX_STEPS = 2000
_MAX_STEPS_WITH_NOISE = 20_000
_MAX_REPLICATE_STEPS = 1000
_TARGET_ERROR: Ratio = 0.003
_REPLICATE_TARGET_ERROR: Ratio = 0.01  # an error needs less precision than the step time
_NUM_ERROR_CHECKS = 4  # few, since each is a chance to stop at an error that is small by luck
_MIN_CHECKED_PERIODS = 96  # in fewer, the messages in flight at either end distort the traffic
_MAX_UTILIZATION: Ratio = 1.005  # allows for the messages in flight at either end
_MAX_EXTENSIONS = 3  # each doubles the length
_MIN_DRIFT = 1e-5  # in steps; breaks the ties between workers that start together
_EVENTS_PER_CPU_CHECK = 1000
_PROJECTION_INTERVAL = 1 / 60  # as a fraction of the CPU time limit
_CPU_LIMIT_MARGIN = 2  # simulation speed is not quite constant
_STARTUP_EVENTS_PER_WORKER = 100  # until the simultaneous start has faded
_PERIOD_KEYS = ("n_push", "n_fetch", "bound", "period", "portions")


class WorkerSimulation:
    """A SimPy simulation of all workers under one synchronization scheme.

    Fields:
        period, is_lockstep: As given.
        log: Their messages, if the context asks for them.
        links: The network that all their messages share.
        cycles: The workers' progress after their warm-up.
        num_periods: Periods measured so far, over all workers.
    """

    def __init__(
        self,
        context: SimulationContext,
        period: int,
        *,
        is_lockstep: bool = False,
        num_chunks: int = 1,
    ) -> None:
        """Create idle workers.

        Args:
            period: Steps after which a worker's actions repeat.
            is_lockstep: Whether all workers synchronize in every period, so that equal step times
                give identical periods.
            num_chunks: Separate exchanges per step. The simulation has as many times fewer steps.
        """
        self.context = context
        self.is_lockstep = is_lockstep
        self.env = Clock()
        warmup_steps = _WARMUP_PERIODS * period
        self.log = WorkerLog(self.env) if context.keeps_log else None
        create_worker = LoggedWorker if context.keeps_log else SimulatedWorker
        self.workers = [
            create_worker(self.env, index, context.iter_step_times(index), warmup_steps)
            for index in range(context.num_workers)
        ]
        self.links = SharedLinks(self.env, context.links)
        if context.step_messages is not None:
            step_times = [step.step_time_s for step in context.worker_steps]
            self.links.add_collectives(context.step_messages, step_times)
            for worker in self.workers:
                worker.send_steps = partial(self.links.start, worker.index)
        self.cycles = CycleLog(len(self.workers))
        self.num_periods = 0
        self._num_extensions = 0
        self._is_steady = False
        self._repeats_period = False
        self.period = period
        self._num_unmeasured = len(self.workers)

        # Noise needs a longer run to average out. Without noise, workers in lockstep repeat one
        # period exactly, so the fewest periods suffice.
        max_steps = _MAX_REPLICATE_STEPS if context.random_start else _MAX_STEPS
        if context.has_noise:
            max_steps = _MAX_STEPS_WITH_NOISE
        elif is_lockstep:
            max_steps = 0
        min_periods = _MIN_PERIODS_PER_WORKER * len(self.workers)
        self._periods_left = max(min_periods, max_steps // (period * num_chunks))
        self._check_interval = max(
            min_periods, _MIN_CHECKED_PERIODS, self._periods_left // _NUM_ERROR_CHECKS
        )
        self._may_stop_early = not is_lockstep and _suits_short_simulation(context)
        self._finished = self.env.event()
        self._cycle_steps: int | None = None
        self._initial_phase: tuple[WorkerSimulation, Ratio] | None = None

    @property
    def worker_rates(self) -> tuple[WorkerRates, ...]:
        """The measured step rate, utilization and traffic of each worker."""
        rates = tuple(worker.measure_rates() for worker in self.workers)
        if self._initial_phase is None:
            return rates
        initial_simulation, fraction = self._initial_phase
        phases = zip(initial_simulation.worker_rates, rates, strict=True)
        return tuple(combine_phases(first, second, fraction) for first, second in phases)

    def list_host_traffic(self) -> HostTraffic:
        """Return the mean rates between the hosts of a graph, after any initial phase [B/s]."""
        route_rates: defaultdict[int, PerSecond] = defaultdict(float)
        for worker in self.workers:
            for route, rate in worker.iter_route_rates():
                route_rates[route] += rate
        return self.links.list_host_traffic(route_rates)

    def compute_link_rates(self) -> FloatArray:
        """Return the mean traffic that the workers put on every link of a graph [B/s]."""
        link_rates = self.links.compute_link_rates(self.list_host_traffic())
        if self._initial_phase is None:
            return link_rates
        initial_simulation, fraction = self._initial_phase
        time_share = fraction * self.worker_rates[0].steps_per_s
        time_share /= initial_simulation.worker_rates[0].steps_per_s
        return time_share * initial_simulation.compute_link_rates() + (1 - time_share) * link_rates

    def set_initial_phase(self, initial_simulation: WorkerSimulation, fraction: Ratio) -> None:
        """Let workers spend the first `fraction` of their steps as in `initial_simulation`."""
        self._initial_phase = initial_simulation, fraction

    def run_workers(
        self,
        worker_loop: Callable[[SimulatedWorker], SimProcess],
        *,
        stagger: bool,
        cycle_steps: int | None = None,
    ) -> None:
        """Run all workers until the throughput of each is measured.

        Args:
            worker_loop: The endless SimPy process of one worker.
            stagger: Whether to spread the workers' start times over one step.
            cycle_steps: Steps after which `worker_loop` repeats, if it has no randomness or timers.
                The simulation then ends once it is periodic, and its log of parameter events can be
                extrapolated.
        """
        self._cycle_steps = None if self.context.has_noise else cycle_steps
        # If periods differ in their messages, the traffic settles later than the throughput.
        self._repeats_period = cycle_steps == self.period
        if not self._repeats_period:
            self._may_stop_early = False
        for worker, delay in zip(self.workers, self._start_delays(stagger=stagger), strict=True):
            self.env.call(delay, self.env.process, worker_loop(worker))
        self._run_within_limit()

    def _start_delays(self, *, stagger: bool) -> list[Seconds]:
        """Return when each worker starts: in order, or as far apart as noise could move them."""
        context = self.context
        if context.random_start is None:
            start_offset = context.step_time / len(self.workers) if stagger else 0.0
            return [worker.index * start_offset for worker in self.workers]
        # Workers that start together wait for each other in the last step of a period.
        drift = self.period if stagger else max(self.period - 1, _MIN_DRIFT)
        rng = Random(context.seed)  # noqa: S311 - not cryptographic
        return [rng.uniform(0, drift * context.random_start) for _ in self.workers]

    def _run_within_limit(self) -> None:
        """Run the simulation to its end, unless its projected CPU time far exceeds the limit.

        The number of events depends on how workers delay each other, so it cannot be checked in
        advance.

        Raises:
            TooExpensive: The projected CPU time is well beyond the limit.
        """
        cpu_limit = cpu_time_limit()
        start_time = process_time()
        num_events = 0
        next_check = cpu_limit * _PROJECTION_INTERVAL
        while not self.env.run_steps(_EVENTS_PER_CPU_CHECK, until=self._finished):
            num_events += _EVENTS_PER_CPU_CHECK
            if (cpu_time := process_time() - start_time) < next_check:
                continue
            next_check = cpu_time + cpu_limit * _PROJECTION_INTERVAL
            projections = self._project_cpu_time(cpu_time, num_events)
            check_limits(
                cost for cost in projections if cost.cpu_time > _CPU_LIMIT_MARGIN * cpu_limit
            )

    def _project_cpu_time(self, cpu_time: Seconds, num_events: int) -> Iterator[SimulationCost]:
        """Yield lower bounds on the CPU time that the whole simulation will take."""
        sync = self.context.sync
        history = self.context.history
        num_workers = len(self.workers)
        steps_done = sum(worker.steps for worker in self.workers)
        steps_needed = _WARMUP_PERIODS * self.period * num_workers
        if history is not None and not self._cycle_steps:  # else it may be extrapolated
            steps_needed = history.target_steps
        if _MIN_PERIODS_PER_WORKER * num_workers < steps_done < steps_needed:
            period_settings = [name for name in _PERIOD_KEYS if name in sync.spec.keys]
            name = max(period_settings, key=lambda name: getattr(sync, name) or 0, default=None)
            yield SimulationCost(
                cpu_time * steps_needed / steps_done,
                f"synchronization.{name or 'scheme'}",
                f"{steps_needed:,} steps of {num_workers:,} workers must be simulated",
                "use fewer workers, or fewer steps until their exchanges repeat",
            )
        elif (
            sync.spec.never_waits(sync)
            and num_events > _STARTUP_EVENTS_PER_WORKER * num_workers
            and steps_done
            and self.env.now
        ):
            current_steps = (worker.current_compute for worker in self.workers if worker.steps)
            end_times, step_times = zip(*current_steps, strict=True)
            min_periods = self._periods_left
            if self._may_stop_early:
                min_periods = min(min_periods, self._check_interval)
            steps = steps_needed if history else max(steps_needed, min_periods)
            # Workers that have not begun may be the fastest.
            min_step_time = (
                min(step_times) if len(step_times) == num_workers else self.context.step_time
            )
            end_time = max(min_step_time * steps / num_workers, 0.0 if history else max(end_times))
            yield SimulationCost(
                cpu_time * end_time / self.env.now,
                "synchronization.scheme",
                "workers exchange parameters very often during the slowest one's step"
                f" of {format_duration(max(step_times))}",
                "shorten that step with a smaller batch or milder stragglers",
            )

    def record_event(
        self, kind: ParameterEventKind, worker: int, *, steps: int | None = None, target: int = 0
    ) -> None:
        """Append a `ParameterEvent` to `context.history`, unless that is None.

        `steps` defaults to all the steps that the worker has started.
        """
        history = self.context.history
        if history is None:
            return
        steps_done = self.workers[worker].steps if steps is None else steps
        history.add(ParameterEvent(self.env.now, kind, worker, steps_done, target))

    def end_period(self, worker: SimulatedWorker) -> None:
        """Mark the end of a worker's cycle of steps and exchanges; stop once enough are measured.

        A simulation that logs a `ParameterHistory` instead stops at its `target_steps`.
        """
        history = self.context.history
        if history is not None:
            if self._cycle_steps:
                history.extrapolate(self._cycle_steps)
            if history.is_complete and not self._finished.triggered:
                self._finished.succeed()
            return
        if worker.steps % self.period:  # a short simulation would end between two rare messages
            self._may_stop_early = False
            # This counts towards the length, but a rate over part of a period may miss its wait.
            if self._repeats_period:
                if worker.is_warm and not self._is_steady:
                    self._periods_left -= 1
                    self.num_periods += 1
                return
        ends_cycle = worker.steps % (self._cycle_steps or 1) == 0
        if self._is_steady and not ends_cycle:
            return
        was_measured = worker.is_measured
        worker.end_period()
        if ends_cycle and worker.is_warm:
            self.cycles.add(worker.index, self.env.now, worker.useful_steps)
        if not worker.is_measured:
            return
        if not was_measured:
            self._num_unmeasured -= 1
        self._periods_left -= 1
        self.num_periods += 1
        if self.num_periods % self._check_interval == 0 and self._is_precise():
            self._periods_left = 0
        # Wait for the slowest worker too: its rates need two snapshots.
        if self._periods_left <= 0 and not self._num_unmeasured and not self._finished.triggered:
            self._finish_or_extend()
        elif worker.index == 0 and ends_cycle:
            self._check_steady_state()

    def _finish_or_extend(self) -> None:
        """End the simulation, or double its length if its rates have not reached a steady state."""
        if self._num_extensions < _MAX_EXTENSIONS and self._overfills_link():
            self._num_extensions += 1
            self._periods_left = self.num_periods
        else:
            self._finished.succeed()

    def _overfills_link(self) -> bool:
        """Return whether the workers' rates add up to more than a link of a graph can carry.

        Each rate covers that worker's own cycles. If fast workers use up the simulation, slow ones
        have only a few, and their rates describe another interval than those of the others.
        """
        links = self.context.node_links
        if links is None or self.cycles.is_balanced:
            return False
        utilization = self.compute_link_rates() / links.routed_network.bandwidth
        return bool(utilization.max() > _MAX_UTILIZATION)

    def _is_precise(self) -> bool:
        """Return whether the standard error of the throughput is small enough to stop."""
        # A periodic simulation has an exact result after a few more cycles.
        if not self._may_stop_early or self._is_steady or not self.cycles.shows_error:
            return False
        error = self.cycles.estimate_relative_error()
        if self.context.random_start:
            return error <= _REPLICATE_TARGET_ERROR
        return error <= _TARGET_ERROR and self.cycles.is_balanced

    def _check_steady_state(self) -> None:
        """Once the workers are periodic, discard the transient and measure a few more cycles."""
        if self._is_steady or self._finished.triggered or not self._cycle_steps:
            return
        if self.cycles.is_periodic:
            self._is_steady = True
            self.cycles = CycleLog(len(self.workers))
            self._num_unmeasured = len(self.workers)
            self._periods_left = _MIN_PERIODS_PER_WORKER * len(self.workers)
            for worker in self.workers:
                worker.restart_measurement()


def _suits_short_simulation(context: SimulationContext) -> bool:
    """Return whether a precise throughput shows that a simulation is long enough."""
    # A short simulation may meet no pause, and then misjudges its error.
    if context.plan.cluster.pauses:
        return False
    if context.sync.has_threads:  # their staleness settles much later than their throughput
        return False
    if context.sync.centre == "neighbors":  # a worker then sends in the periods of the others
        return False
    # Synchronous steps are cheap, and plans compare best over the same random numbers.
    return context.sync.spec.has_independent_workers


class Barrier:
    """A reusable barrier for `num_workers` processes."""

    def __init__(self, env: simpy.Environment, num_workers: int) -> None:
        self._env = env
        self._num_workers = num_workers
        self._num_arrived = 0
        self._released = env.event()

    def arrive(self) -> simpy.Event:
        """Register an arrival and return the event that fires once all have arrived."""
        event = self._released
        self._num_arrived += 1
        if self._num_arrived == self._num_workers:
            self._num_arrived = 0
            # A SimPy event fires only once, so the next round needs a new one.
            self._released = self._env.event()
            event.succeed()
        return event


class ProgressCounter:
    """A growing count, such as of applied pushes, that processes can wait for."""

    def __init__(self, env: simpy.Environment) -> None:
        self.value = 0
        self._env = env
        self._events: defaultdict[int, simpy.Event] = defaultdict(env.event)

    def wait_for(self, value: int, worker: SimulatedWorker) -> SimProcess:
        """Let a worker wait until the count has reached `value`."""
        if value > self.value:
            wait_start = self._env.now
            yield self._events[value]
            worker.record_wait_after_step(wait_start)
        elif self._env.peek() == self._env.now:  # the workers that have waited go first
            yield self._env.timeout(0)

    def increment(self) -> None:
        """Add one to the count."""
        self.value += 1
        if (event := self._events.pop(self.value, None)) is not None:
            event.succeed()
