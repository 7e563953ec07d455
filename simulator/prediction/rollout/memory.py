"""The peak memory of each phase of an RL step, and what is offloaded to host memory.

Models stay on the GPUs if they fit. Otherwise, as in verl and NeMo-RL, the reference model is
loaded only for its forward pass, and a colocated trainer is offloaded during generation.

Limits: the automatic micro-batch size and checkpointing assume a resident reference model. The
host's memory is not checked.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.memory.breakdown import PeakMemory
from rehearsal.simulator.memory.model_states import ModelStateBytes
from rehearsal.simulator.memory.oom_risk import fit_verdict
from rehearsal.simulator.planning.objectives import has_reference
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.post_training_passes import (
    resident_bytes,
    scoring_peak,
    scoring_roles,
    trained_roles,
    update_peak,
)
from rehearsal.simulator.prediction.rollout.generators import GeneratorLayout, get_rollout
from rehearsal.topologies.units import Bytes


class PhaseMemory(NamedTuple):
    """The peak memory of a GPU in each phase. A generator allocates its whole KV cache."""

    generation_bytes: Bytes
    logprob_bytes: Bytes
    update_bytes: Bytes


class RolloutMemory(NamedTuple):
    """The memory of a GPU over an RL step.

    Fields:
        offloaded_reference: Bytes of reference weights that are on the GPU only for scoring.
        offloaded_states: Bytes of the trainer's model states that are offloaded during generation.
    """

    by_phase: PhaseMemory
    trainer_peak: PeakMemory
    offloaded_reference: Bytes
    offloaded_states: Bytes


class TrainerMemory(NamedTuple):
    """The trainer's peak memory in each phase, its resident states, and what it offloads."""

    scoring: PeakMemory
    update: PeakMemory
    states: ModelStateBytes
    offloaded_reference: Bytes

    @property
    def peak(self) -> PeakMemory:
        """The higher of the two peaks."""
        return _highest((self.update, self.scoring))


def find_trainer_memory(plan: ResolvedPlan) -> TrainerMemory:
    """Return the memory of the trainer's phases, with micro-batches at their full size."""
    capacity = plan.built_cluster.device.memory
    scoring = _highest(scoring_peak(plan, role) for role in scoring_roles(plan))
    update, states, reference_bytes = _find_update_peak(plan), resident_bytes(plan), 0.0
    if has_reference(plan.training) and fit_verdict(update.breakdown, capacity) != "yes":
        training = plan.training.with_derived(reference_model=False)
        without_reference = replace(
            plan, source=plan.source.model_copy(update={"training": training})
        )
        update, trained_states = (
            _find_update_peak(without_reference),
            resident_bytes(without_reference),
        )
        states, reference_bytes = trained_states, max(sum(states) - sum(trained_states), 0.0)
    return TrainerMemory(scoring, update, states, reference_bytes)


def find_rollout_memory(plan: ResolvedPlan, layout: GeneratorLayout) -> RolloutMemory:
    """Return the peaks of all phases."""
    trainer, capacity = find_trainer_memory(plan), plan.built_cluster.device.memory
    scoring, update, states, reference_bytes = trainer
    generation_bytes, offloaded_bytes = max(layout.budget_bytes, layout.required_bytes), 0.0
    if not get_rollout(plan).gpus:
        generation_bytes += plan.profile.device_overhead  # the trainer's own CUDA context
        if generation_bytes + sum(states) <= capacity:
            generation_bytes += sum(states)
        else:  # gradients are freed, not copied
            offloaded_bytes = states.weights + states.optimizer
    by_phase = PhaseMemory(generation_bytes, scoring.breakdown.total, update.breakdown.total)
    return RolloutMemory(by_phase, trainer.peak, reference_bytes, offloaded_bytes)


def _find_update_peak(plan: ResolvedPlan) -> PeakMemory:
    return _highest(update_peak(plan, role) for role in trained_roles(plan))


def _highest(peaks: Iterable[PeakMemory]) -> PeakMemory:
    return max(peaks, key=lambda peak: peak.breakdown.total)
