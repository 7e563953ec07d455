"""A step that consists of phases, as an RL step does.

Reports, comparisons, traces, diagnosis and calibration all read such a step from here. The
prediction's `job` and `timeline` cannot serve them, since they describe only one update.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from rehearsal.simulator.profiles.step_components import RlPhase
from rehearsal.units import Bytes, Ratio, Seconds

PHASE_LABELS: Mapping[str, str] = {
    "generation": "generation",
    "logprob": "log-probabilities",
    "update": "update",
    "weight_sync": "weight sync",
    "sync_and_generation": "weight sync and generation",
    "generation_wait": "waiting for generation",
}
"""What reports call each `RlPhase`."""

_MIN_WAIT_SHARE: Ratio = 0.005  # of the step


@dataclass(frozen=True, slots=True, kw_only=True)
class PhasedStep:
    """The time and peak memory of each phase of a step.

    Fields:
        times: The time of each phase, in their order.
        peaks: The peak memory per GPU of the phases that have their own.
        is_overlapped: Whether generation runs during the trainer's phases. If not, the times add
            up to the step time.
    """

    step_time: Seconds
    times: Mapping[RlPhase, Seconds]
    peaks: Mapping[RlPhase, Bytes]
    is_overlapped: bool

    @property
    def timers(self) -> dict[RlPhase, Seconds]:
        """Every time that a log may state: the phases, and the spans that tools time instead."""
        generation = self.times["generation"]
        trainer_time = sum(self.times.values()) - generation
        return {
            **self.times,
            "sync_and_generation": self.times["weight_sync"] + generation,
            "generation_wait": max(self.step_time - trainer_time, 0.0),
        }

    @property
    def exposed_times(self) -> dict[RlPhase, Seconds]:
        """The phases as the trainer sees them, which always add up to the step time."""
        return {**self.times, "generation": self.timers["generation_wait"]}

    @property
    def bottlenecks(self) -> list[tuple[RlPhase, Ratio]]:
        """The phases on the critical path with their shares of the step, the longest first."""
        times = self.exposed_times
        if self.is_overlapped and times.pop("generation") > _MIN_WAIT_SHARE * self.step_time:
            sync_time = times["weight_sync"]
            times = {"generation": self.step_time - sync_time, "weight_sync": sync_time}
        shares = [(phase, time / self.step_time) for phase, time in times.items()]
        return sorted(shares, key=lambda pair: -pair[1])

    @property
    def fullest_phase(self) -> RlPhase:
        """The phase with the highest peak memory."""
        return max(self.peaks, key=self.peaks.__getitem__)

    def scale(self, factors: Mapping[RlPhase, Ratio]) -> PhasedStep:
        """Estimate the step with other phase times, without simulating it again."""
        times = {phase: factors.get(phase, 1.0) * time for phase, time in self.times.items()}
        ratio = self._sum_critical_path(times) / self._sum_critical_path(self.times)
        return replace(self, step_time=ratio * self.step_time, times=times)

    def _sum_critical_path(self, times: Mapping[RlPhase, Seconds]) -> Seconds:
        sides = times["generation"], times["logprob"] + times["update"]
        return times["weight_sync"] + (max(sides) if self.is_overlapped else sum(sides))
