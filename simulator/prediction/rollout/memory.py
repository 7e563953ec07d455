"""The peak memory of each phase of an RL step, and what is offloaded to host memory.

A phase holds the model that runs, on the fullest micro-batch of a run, and whatever stays on the
GPU beside it: the states that are not offloaded, and a colocated generator that does not sleep.
Without `rollout.offload`, only those states are offloaded that would not fit safely.

Limits: colocated generator and trainer have one CUDA context. The weight sync has no peak of its
own. The host's memory is checked only if the GPU shares it, and a sleeping generator takes none.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import NamedTuple

from rehearsal.simulator.memory.breakdown import MemoryBreakdown, PeakMemory
from rehearsal.simulator.memory.live_tensors import supports_live_peak
from rehearsal.simulator.memory.model_states import ModelStateBytes
from rehearsal.simulator.memory.oom_risk import FitVerdict, fit_verdict, release_cached_blocks
from rehearsal.simulator.memory.other_models import reference_shard_bytes
from rehearsal.simulator.planning.post_training.objectives import Role
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.rollout import OffloadedState
from rehearsal.simulator.prediction.post_training_passes import (
    list_idle_states,
    scoring_peaks,
    scoring_roles,
    trained_roles,
    update_peak,
)
from rehearsal.simulator.prediction.rollout.fullest_micro_batch import build_fullest_plan
from rehearsal.simulator.prediction.rollout.generators import (
    GeneratorMemory,
    get_rl_traits,
    get_rollout,
    size_generators,
)
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.profiles.step_components import RlPhase
from rehearsal.units import Bytes, Ratio

Offload = tuple[OffloadedState, ...]
OFFLOAD_LEVELS: tuple[Offload, ...] = (
    (),
    ("reference",),
    ("optimizer", "reference"),
    ("weights", "optimizer", "reference"),
)
_VERDICTS: tuple[FitVerdict, ...] = ("yes", "close", "no")


class PhaseMemory(NamedTuple):
    """The peak memory of a GPU in each phase. A generator allocates its whole KV cache."""

    generation_bytes: Bytes
    logprob_bytes: Bytes
    update_bytes: Bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutMemory:
    """The memory of a GPU over an RL step.

    Fields:
        offloaded: The value of `rollout.offload`, or the one that was chosen.
        host_states: What each model moves to the host from the fullest GPU. Gradients are freed.
    """

    peaks: Mapping[RlPhase, PeakMemory]
    generators: GeneratorMemory
    capacity: Bytes
    offloaded: Offload
    host_states: Mapping[Role, ModelStateBytes]

    @property
    def by_phase(self) -> PhaseMemory:
        """The totals of the peaks."""
        return PhaseMemory(*(peak.breakdown.total for peak in self.peaks.values()))

    @property
    def peak(self) -> PeakMemory:
        """The highest peak of all phases."""
        return max(self.peaks.values(), key=lambda peak: peak.breakdown.total)

    @property
    def trainer_peak(self) -> PeakMemory:
        """The higher peak of the trainer's two phases."""
        return max(
            self.peaks["update"], self.peaks["logprob"], key=lambda peak: peak.breakdown.total
        )

    @property
    def critical_phase(self) -> RlPhase:
        """The phase that is closest to OOM. It need not have the highest peak."""
        return max(self.peaks, key=self._find_utilization)

    @property
    def utilization(self) -> Ratio:
        """The critical phase's use of the memory that generators leave; above 1 is OOM."""
        return self._find_utilization(self.critical_phase) if self.generators.fits else inf

    @property
    def trainer_utilization(self) -> Ratio:
        """The same for the trainer's phases alone."""
        return max(self._find_utilization("logprob"), self._find_utilization("update"))

    @property
    def verdict(self) -> FitVerdict:
        """The worst verdict of all phases."""
        verdicts = [fit_verdict(peak.breakdown, self.capacity) for peak in self.peaks.values()]
        return max(verdicts, key=_VERDICTS.index) if self.generators.fits else "no"

    @property
    def offloaded_reference(self) -> Bytes:
        """The bytes of reference weights that are on the GPU only for scoring."""
        return sum(self.host_states["reference"])

    @property
    def offloaded_states(self) -> Bytes:
        """The bytes of the trained models' states that are offloaded."""
        return sum(sum(states) for role, states in self.host_states.items() if role != "reference")

    def _find_utilization(self, phase: RlPhase) -> Ratio:
        # A generator takes exactly its budget, so only the rest has a prediction error.
        memory = self.peaks[phase].breakdown
        available = self.capacity - memory.generator
        return (memory.total - memory.generator) / available if available > 0 else inf


def find_rollout_memory(plan: ResolvedPlan) -> RolloutMemory:
    """Return the peaks of all phases, with the least offloading that helps if it is automatic."""
    phases = _PhasePeaks(plan)
    offloaded = get_rollout(plan).offload
    if offloaded is not None or plan.built_cluster.device.shares_host_memory:
        return phases.with_offload(offloaded or ())
    levels = [phases.with_offload(level) for level in OFFLOAD_LEVELS]

    def is_enough(memory: RolloutMemory) -> bool:
        return all(
            fit_verdict(peak.breakdown, memory.capacity) == "yes" or peak == levels[-1].peaks[phase]
            for phase, peak in memory.peaks.items()
        )

    return next(filter(is_enough, levels))


class _PhasePeaks:
    """Adds what stays on a GPU to the peaks that each model has alone."""

    def __init__(self, plan: ResolvedPlan) -> None:
        self._rollout = get_rollout(plan)
        self._generators = size_generators(plan)
        self._plan = fullest = build_fullest_plan(plan)
        self._states = list_idle_states(fullest)
        self._fullest_rank = max(
            range(len(self._states)), key=lambda rank: sum(map(sum, self._states[rank].values()))
        )
        self._own_peaks: dict[RlPhase, list[tuple[Role, PeakMemory]]] = {
            "logprob": [
                (r, peak) for r in scoring_roles(plan) for peak in scoring_peaks(fullest, r)
            ],
            "update": [(role, update_peak(fullest, role)) for role in trained_roles(plan)],
        }

    def with_offload(self, offloaded: Offload) -> RolloutMemory:
        """Return the memory of a step in which the named states are offloaded."""
        peaks: dict[RlPhase, PeakMemory] = {"generation": self._find_generation_peak(offloaded)}
        for phase, own_peaks in self._own_peaks.items():
            totals = (self._add_residents(peak, phase, role, offloaded) for role, peak in own_peaks)
            peaks[phase] = max(totals, key=lambda peak: peak.breakdown.total)
        host_states = {}
        for role, states in self._states[self._fullest_rank].items():
            kept = _select_resident(role, states, offloaded)
            host_states[role] = ModelStateBytes(
                states.weights - kept.weights, 0.0, states.optimizer - kept.optimizer
            )
        return RolloutMemory(
            peaks=peaks,
            generators=self._generators,
            capacity=self._plan.built_cluster.device.memory,
            offloaded=offloaded,
            host_states=host_states,
        )

    def _find_generation_peak(self, offloaded: Offload) -> PeakMemory:
        tensors = ("activations", "working", "workspace", "buffers", "allocator")
        breakdown = MemoryBreakdown(
            **dict.fromkeys((*ModelStateBytes._fields, *tensors), 0.0),
            overhead=self._plan.profile.device_overhead,
            generator=self._generators.allocated_bytes,
        )
        peak = PeakMemory(breakdown, self._fullest_rank, "generation phase")
        if self._rollout.gpus:
            return peak
        return self._add_residents(peak, "generation", None, offloaded)

    def _add_residents(
        self, peak: PeakMemory, phase: RlPhase, running: Role | None, offloaded: Offload
    ) -> PeakMemory:
        states = self._states[peak.rank]
        residents = {role: _select_resident(role, states[role], offloaded) for role in states}
        if running and phase == "update":  # its peak has its own states
            del residents[running]
        elif running:
            # The reference runs in the policy's tensors if it is swapped in, and under LoRA.
            is_swapped = running == "reference" and get_rl_traits(self._plan).swaps_reference
            owner: Role = "policy" if is_swapped or not states[running].weights else running
            residents[owner] = residents[owner]._replace(weights=states[owner].weights)
        added = ModelStateBytes(*map(sum, zip(*residents.values(), strict=True)))
        own = peak.breakdown
        is_awake = not (self._rollout.gpus or self._rollout.sleep)
        breakdown = replace(
            own,
            weights=own.weights + added.weights,
            gradients=own.gradients + added.gradients,
            optimizer=own.optimizer + added.optimizer,
            allocator=own.allocator + self._plan.profile.allocator_share * sum(added),
            generator=self._generators.allocated_bytes if is_awake else own.generator,
        )
        if self._plan.built_cluster.device.shares_host_memory:
            breakdown = replace(breakdown, host=self._count_host_bytes(peak.rank, residents))
        if supports_live_peak(self._plan):
            capacity = self._plan.built_cluster.device.memory
            profile = self._plan.profile
            breakdown = release_cached_blocks(breakdown, capacity, profile.allocator_share)
        return peak._replace(breakdown=breakdown)

    def _count_host_bytes(self, rank: int, residents: Mapping[Role, ModelStateBytes]) -> Bytes:
        """Return the states that wait on the host in a phase, and those that live there."""
        states = self._states[rank]
        waiting_bytes = sum(
            states[role].weights - kept.weights + states[role].optimizer - kept.optimizer
            for role, kept in residents.items()
        )
        if self._plan.training.offload_parameters:
            waiting_bytes += reference_shard_bytes(
                self._plan, partition_plan(self._plan).stages, rank
            )
        return waiting_bytes + sum(peak.breakdown.host for _, peak in self._own_peaks["update"])


def _select_resident(role: Role, states: ModelStateBytes, offloaded: Offload) -> ModelStateBytes:
    """Return the states of a model that stay on the GPU while it does not run."""
    if ("reference" if role == "reference" else "weights") in offloaded:
        states = states._replace(weights=0.0, gradients=0.0)
    return states._replace(optimizer=0.0) if "optimizer" in offloaded else states
