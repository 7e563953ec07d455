"""Separate the time that GPUs wait for CPU offloading from their compute time."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation
from rehearsal.simulator.prediction.results.metrics import Breakdown
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import HostTask, iter_leaf_items
from rehearsal.topologies.units import Seconds


def split_out_offload_time(breakdown: Breakdown, extrapolation: StepExtrapolation) -> Breakdown:
    """Move CPU optimizer and host copy time, which block like kernels, out of compute."""
    if not extrapolation.shorter[0].plan.training.offloads:
        return breakdown
    waits = extrapolation.extrapolate_totals(lambda job, _: _offload_wait_times(job))
    return replace(
        breakdown,
        compute_s=breakdown.compute_s - waits["update"] - waits["copy"],
        cpu_optimizer_s=waits["update"],
        host_copies_s=waits["copy"],
    )


def _offload_wait_times(job: Job) -> dict[str, Seconds]:
    """Return the mean time per GPU by kind of host task."""
    sim_ranks, waits = job.workload.sim_ranks, {"update": 0.0, "copy": 0.0}
    num_gpus = sum(role.multiplicity for role in sim_ranks)
    op_counts = Counter((op.sequence, rank) for op in job.workload.ops for rank in op.ranks)
    for (sequence, rank), num_ops in op_counts.items():
        for item, phase, count in iter_leaf_items(sequence.items, sequence.phase):
            if isinstance(item, HostTask) and item.kind in waits:
                time = num_ops * count * job.cost_model.item_timing(item, phase).device_time
                waits[item.kind] += time * sim_ranks[rank].multiplicity / num_gpus
    return waits
