"""The results of a simulation of RL: phases, idle time, staleness and memory."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.simulator.prediction.results.phased_step import PhasedStep
from rehearsal.simulator.prediction.results.staleness import Staleness
from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS
from rehearsal.units import Flop, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.engines.continuous_batching import GeneratorTotals
    from rehearsal.simulator.engines.rollout_schemes import SchemeOutcome
    from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
    from rehearsal.simulator.planning.sections.rollout import RolloutSection
    from rehearsal.simulator.prediction.rollout.generators import GeneratorLayout
    from rehearsal.simulator.prediction.rollout.memory import RolloutMemory
    from rehearsal.simulator.prediction.rollout.micro_batches import MicroBatches
    from rehearsal.simulator.prediction.rollout.weight_sync import WeightSync
    from rehearsal.simulator.timing.site_links import SiteBytes


class Phases(NamedTuple):
    """The time of each phase of an RL step. With staleness, generation overlaps the others.

    Fields:
        generation_s: The time in which any generator is busy.
        logprob_s: Forward passes of the policy, the reference model and the critic.
        update_s: All optimizer steps of the policy and the critic.
    """

    generation_s: Seconds
    logprob_s: Seconds
    update_s: Seconds
    weight_sync_s: Seconds


class HostWaits(NamedTuple):
    """The parts of the trainer's phases in which it waits for offloading, over all models."""

    scoring_copies: Seconds
    update_copies: Seconds
    optimizer: Seconds


class TrainerPhases(NamedTuple):
    """The time of each model's scoring pass and updates in one RL step, by role."""

    scoring: dict[str, Seconds]
    updates: dict[str, Seconds]
    host_waits: HostWaits


class IdleShares(NamedTuple):
    """The fraction of a step in which each side's GPUs are idle; equal if they are colocated."""

    generators: Ratio
    trainer: Ratio


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RolloutRecord:
    """The outcome of a simulation of RL.

    Fields:
        resolved: The whole job's plan.
        generator_totals: Sums over the simulated generators; `peak_cache_bytes` is their maximum.
        site_bytes: What one RL step sends between sites, in all phases.
        sample_length: Mean tokens of a trained sample, with its prompt.
        sample_flop: Model FLOP of all phases per trained sample.
    """

    resolved: ResolvedPlan
    phases: Phases
    idle: IdleShares
    memory: RolloutMemory
    outcome: SchemeOutcome
    generators: GeneratorLayout
    generator_totals: GeneratorTotals
    micro_batches: MicroBatches
    trainer: TrainerPhases
    weight_sync: WeightSync
    site_bytes: SiteBytes
    sample_length: float
    sample_flop: Flop

    @property
    def section(self) -> RolloutSection:
        """The plan's `[rollout]` table."""
        section = self.resolved.source.rollout
        assert section is not None
        return section

    @property
    def step(self) -> PhasedStep:
        """The step with the time and peak memory of each phase."""
        return PhasedStep(
            step_time=self.outcome.step_time,
            times=dict(zip(PHASE_PARAMETERS, self.phases, strict=True)),
            peaks=dict(zip(PHASE_PARAMETERS, self.memory.by_phase, strict=False)),
            is_overlapped=bool(self.section.gpus and self.section.max_staleness),
        )

    @property
    def num_updates(self) -> int:
        """The number of optimizer steps in one RL step."""
        return self.section.num_samples // self.resolved.batch.global_

    @property
    def staleness(self) -> Staleness:
        """The mean, percentiles and maximum of the samples' staleness, in RL steps."""
        return Staleness.from_histogram(self.outcome.staleness)

    @property
    def staleness_shares(self) -> list[Ratio]:
        """The fraction of the samples with a staleness of 0, 1 and so on up to the bound."""
        counts = self.outcome.staleness
        return [counts[steps] / counts.total() for steps in range(self.section.max_staleness + 1)]

    def to_json(self) -> dict[str, Any]:
        """Return everything but the phases as a dict in SI units."""
        generators = self.generators
        totals = self.generator_totals
        sync = self.weight_sync
        return {
            "scheme": self.section.scheme,
            "idle": self.idle._asdict(),
            "staleness_shares": self.staleness_shares,
            "memory": self.memory.by_phase._asdict(),
            "critical_memory_phase": self.memory.critical_phase,
            "generators": {
                "count": generators.count,
                "tensor": generators.tp_size,
                "expert": self.section.expert,
                "memory_fraction": generators.memory_fraction,
                "fits": generators.fits,
                "weight_bytes": generators.weight_bytes,
                "cache_bytes": generators.cache_bytes,
                "cache_peak_bytes": totals.peak_cache_bytes,
                "preemptions_per_response": totals.num_preemptions / totals.num_responses,
                "iteration_s": totals.busy_time / totals.num_iterations,
                "prefill_share": totals.prefill_time / totals.busy_time,
            },
            "trainer": {
                "gpus": self.resolved.world_size,
                "updates": self.num_updates,
                "micro_batches": self.micro_batches.number,
                "micro_batch_tokens": self.micro_batches.tokens,
                "offload": list(self.memory.offloaded),
                "offloaded_reference_bytes": self.memory.offloaded_reference,
                "logprob_s": {"policy": 0.0, "reference": 0.0} | self.trainer.scoring,
                "update_s": self.trainer.updates,
            },
            "weight_sync": {
                "collectives": [collective._asdict() for collective in sync.collectives],
                "copy_s": sync.copy_time,
                "host_s": sync.host_time,
                "offloaded_bytes": sync.offloaded_bytes,
                "offload_s": sync.offload_time,
            },
        }
