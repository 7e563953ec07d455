"""Host RAM that offloading takes.

The CPU optimizer holds the optimizer state, the master weights and gradients in their
format. Each rank holds its own shard, or a full copy without ZeRO.

Limits: the data loader, checkpoint loading and pinned staging buffers are not counted.
All GPUs of a node are taken to need as much as the fullest pipeline rank.

Source: DeepSpeed, `estimate_zero2_model_states_mem_needs` and its ZeRO-3 counterpart,
from memory: 16 bytes per parameter with Adam, and 18 with the parameters offloaded.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass

from rehearsal.simulator.lowering.formats import element_bytes, optimizer_bytes
from rehearsal.simulator.lowering.layers.offload import offloaded_activations, weight_shard
from rehearsal.simulator.lowering.layers.shares import layer_share
from rehearsal.simulator.lowering.replicas.scheme import scheme_of
from rehearsal.simulator.lowering.replicas.states import held_by_zero, host_precision
from rehearsal.simulator.lowering.stage_work import make_share, stages_of
from rehearsal.simulator.prediction.step.job import ScheduledPlan
from rehearsal.topologies.units import Bytes


@dataclass(frozen=True, slots=True)
class HostMemory:
    """Offloaded tensors in the RAM of one node [B each]."""

    weights: Bytes = 0.0
    gradients: Bytes = 0.0
    optimizer: Bytes = 0.0
    activations: Bytes = 0.0

    @property
    def total(self) -> Bytes:
        """The sum of all parts [B]."""
        return float(sum(astuple(self)))


def host_memory(job: ScheduledPlan) -> HostMemory:
    """Host RAM of the fullest node."""
    plan = job.plan
    if not plan.training.offloads:
        return HostMemory()
    ranks = (_of_rank(job, rank) for rank in range(plan.parallelism.pipeline))
    fullest = max(ranks, key=lambda each: each.total)
    gpus = min(plan.cluster.devices_per_node, plan.world_size)
    return HostMemory(*(gpus * part for part in astuple(fullest)))


def _of_rank(job: ScheduledPlan, rank: int) -> HostMemory:
    plan, mine = job.plan, stages_of(job.stages, rank)
    training, stored = plan.training, host_precision(plan)
    updated = scheme_of(plan).updated_parameters(held_by_zero(mine))
    updated *= training.has_cpu_optimizer
    state = optimizer_bytes(training.optimizer, stored, training.history, has_master=False)
    runs = [run for low in mine for run in low.stage.runs()]
    weights = sum(count * weight_shard(plan, layer) for layer, count in runs)
    # Without master weights, offloaded parameters are the optimizer's own copy.
    is_shared = training.offload_parameters and stored != "fp32"
    return HostMemory(
        weights=weights * training.offload_parameters,
        gradients=updated * element_bytes(stored),
        optimizer=updated * (state + element_bytes(stored) * (not is_shared)),
        activations=_activations(job, rank),
    )


def _activations(job: ScheduledPlan, rank: int) -> Bytes:
    """The most that a rank's micro-batches in flight have offloaded [B]."""
    plan, share = job.plan, make_share(job.plan)
    sizes = {
        low.stage.index: sum(
            count * offloaded_activations(plan, layer, layer_share(plan.parallelism, layer, share))
            for layer, count in low.stage.runs()
        )
        for low in stages_of(job.stages, rank)
    }
    held = most = 0.0
    for stage, kind, _ in job.rows[rank]:
        held += sizes[stage] * {"F": 1, "W": 0}.get(kind, -1)
        most = max(most, held)
    return most
