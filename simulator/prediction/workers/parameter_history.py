"""An optional log of the parameter reads and updates in a simulation, in time order.

Parameter values never affect timing, so a simulation can run first. Its history is replayed later
with real gradients (`simulator/analyses/learning`).
"""

from __future__ import annotations

from bisect import bisect_left
from math import isclose
from typing import Literal, NamedTuple

from rehearsal.units import Seconds

_STEADY_STATE_CYCLES = 4  # equal cycles that establish a steady state
_FINAL_SIMULATED_CYCLES = 2  # never copied

ParameterEventKind = Literal[
    "pull", "show", "push", "add", "drop", "join", "take", "merge", "mix", "swap"
]
"""The kinds of event.

pull: A worker requests the current parameters.
show: A worker's current parameters become visible to others.
push: A worker hands off its accumulated update without blocking.
add: The servers apply a worker's oldest pending push, or else its accumulated update.
drop: The servers discard a worker's update.
join: A worker contributes to an average.
take: A worker adopts a finished average.
merge: The servers take an outer step with the deltas of all workers that have joined.
mix: A worker moves towards the parameters that it pulled or received.
swap: Two workers average their parameters.
"""


class ParameterEvent(NamedTuple):
    """One read or update of parameters.

    Fields:
        worker: The worker that acts or is affected.
        steps: Steps that this worker has completed by then.
        target: Index of the peer worker or the parameter chunk involved, if any.
    """

    time: Seconds
    kind: ParameterEventKind
    worker: int
    steps: int
    target: int = 0


class ParameterHistory:
    """The parameter events of a simulation that lasts for a given number of steps.

    Fields:
        cumulative_steps: Steps completed by all workers at each event.
        target_steps: Total steps of all workers after which the simulation may end.
    """

    def __init__(self, num_workers: int, target_steps: int) -> None:
        self.events: list[ParameterEvent] = []
        self.cumulative_steps: list[int] = []
        self.target_steps = target_steps
        self._steps_by_worker = [0] * num_workers
        self._total_steps = 0
        self._last_checked_steps = 0  # at the last search for a steady state
        self._extrapolated: tuple[Seconds, int] | None = None  # time, and steps per worker

    def add(self, event: ParameterEvent) -> None:
        """Append a parameter event and update the workers' step counts."""
        if self._extrapolated:
            event = _shift_event(event, *self._extrapolated)
        self.events.append(event)
        previous_steps = self._steps_by_worker[event.worker]
        if event.steps > previous_steps:
            self._steps_by_worker[event.worker] = event.steps
            self._total_steps += event.steps - previous_steps
        self.cumulative_steps.append(self._total_steps)

    @property
    def is_complete(self) -> bool:
        """Whether the workers have completed `target_steps`."""
        return self._total_steps >= self.target_steps

    def extrapolate(self, cycle_steps: int) -> None:
        """Once events become periodic, copy the last cycle until the history is almost complete.

        Events that are added afterwards are shifted past the copies.

        Args:
            cycle_steps: Steps after which a worker's actions and step times repeat.
        """
        steps_per_cycle = cycle_steps * len(self._steps_by_worker)
        total_steps = self._total_steps
        # Check only when the step count has doubled, to keep the total cost linear.
        min_steps = max(2 * self._last_checked_steps, (_STEADY_STATE_CYCLES + 2) * steps_per_cycle)
        if total_steps < min_steps or self._extrapolated:
            return
        self._last_checked_steps = total_steps
        cycle_start = bisect_left(self.cumulative_steps, total_steps - steps_per_cycle)
        events_per_cycle = bisect_left(self.cumulative_steps, total_steps) - cycle_start
        recent_events = self.events[-_STEADY_STATE_CYCLES * events_per_cycle :]
        if len(recent_events) <= events_per_cycle or events_per_cycle == 0:
            return
        cycle_time = recent_events[events_per_cycle].time - recent_events[0].time
        if not all(
            isclose(later.time - earlier.time, cycle_time)
            and later == _shift_event(earlier, 0.0, cycle_steps)._replace(time=later.time)
            for earlier, later in zip(recent_events, recent_events[events_per_cycle:], strict=False)
        ):
            return
        remaining_cycles = (self.target_steps - total_steps) // steps_per_cycle
        num_copies = max(remaining_cycles - _FINAL_SIMULATED_CYCLES, 0)
        for copy_number in range(1, num_copies + 1):
            for event in recent_events[-events_per_cycle:]:
                self.add(_shift_event(event, copy_number * cycle_time, copy_number * cycle_steps))
        self._extrapolated = num_copies * cycle_time, num_copies * cycle_steps


def _shift_event(event: ParameterEvent, delay: Seconds, extra_steps: int) -> ParameterEvent:
    time, kind, worker, steps, target = event
    return ParameterEvent(time + delay, kind, worker, steps + extra_steps, target)
