"""Check that a plan's ranks fit in host or GPU memory before any of them starts.

Every rank is assumed to need the predicted peak memory of the largest rank. On unequal nodes, each
GPU needs only that of its own stage, because a small GPU may have been given few layers.

Limits: container memory limits are ignored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from rehearsal.calibration.backend.parameter_servers.process_layout import build_process_layout
from rehearsal.calibration.backend.processes.gpus import GpuInfo
from rehearsal.calibration.backend.training.training_task import DeviceName
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.hardware.node_devices import node_device_names
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.peak_memory import find_step_peak, iter_plans_by_device
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.units import Bytes, Count, format_memory, parse_quantity

_PROCESS_OVERHEAD_BYTES: Bytes = parse_quantity("127 MiB", "B")
"""A rank's memory besides tensors: its private pages after three steps of a small GPT.

Source: Private_Dirty of /proc/PID/smaps_rollup, four ranks, torch 2.13, 2026-11-21."""


class MemoryBudget(NamedTuple):
    """The free memory of this machine or of one GPU, and the ranks that share it."""

    free_bytes: Bytes
    num_ranks: Count


def required_bytes_per_rank(job: Job, device: DeviceName) -> Bytes:
    """Return the peak memory of the largest rank, including process overhead.

    The predicted convolution workspace does not exist on CPUs.
    """
    breakdown, _ = peak_breakdown_and_rank(job)
    if device == "cuda":
        return breakdown.total
    return breakdown.allocated - breakdown.workspace + _PROCESS_OVERHEAD_BYTES


def check_ranks_fit(job: Job, device: DeviceName, budget: MemoryBudget) -> None:
    """Raise `Infeasible` if the ranks do not fit in the memory budget."""
    num_ranks = int(budget.num_ranks)
    num_hosts = (
        min(build_process_layout(job.resolved).num_hosts, num_ranks) if device == "cpu" else 0
    )
    rank_bytes = required_bytes_per_rank(job, device)
    num_workers = num_ranks - num_hosts
    # A host holds the parameters, the gradient sum and a receive buffer.
    parameter_bytes = get_dtype_bytes(job.resolved.param_precision) * job.model.parameters
    host_bytes = 3 * parameter_bytes + _PROCESS_OVERHEAD_BYTES
    total_bytes = num_workers * rank_bytes + num_hosts * host_bytes
    if total_bytes <= budget.free_bytes:
        return
    rank_text = format_memory(rank_bytes)
    total_text = format_memory(total_bytes)
    if num_ranks == 1:
        need = f"a rank needs {total_text}"
    else:
        need = f"{pluralize(num_workers, 'rank')} at {rank_text} each need {total_text} in total"
    location = "this machine" if device == "cpu" else "a GPU"
    raise Infeasible(
        f"{need}, but {location} has {format_memory(budget.free_bytes)} free; reduce batch.micro,"
        " the model size or the number of ranks"
    )


def check_unequal_gpus_fit(plans: Sequence[ResolvedPlan], gpus: Sequence[GpuInfo]) -> None:
    """Raise `Infeasible` if a GPU has less free memory than its own ranks need.

    Args:
        plans: A synchronous plan, or the local plan of each independent worker.
        gpus: The GPU of each of their ranks.
    """
    peaks_by_plan = {plan: _list_rank_peaks(plan) for plan in set(plans)}
    peaks = [peak for plan in plans for peak in peaks_by_plan[plan]]
    required_by_gpu: dict[str, Bytes] = defaultdict(float)
    for rank, (peak, gpu) in enumerate(zip(peaks, gpus, strict=True)):
        required_by_gpu[gpu.uuid] += peak
        if required_by_gpu[gpu.uuid] > gpu.free_bytes:
            raise Infeasible(
                f"the {gpu.name or 'GPU'} of rank {rank} needs"
                f" {format_memory(required_by_gpu[gpu.uuid])}, but has"
                f" {format_memory(gpu.free_bytes)} free; start the nodes in the plan's order, or"
                " reduce batch.micro or the layers of that rank"
            )


def _list_rank_peaks(plan: ResolvedPlan) -> list[Bytes]:
    """Return the peak GPU memory of each rank, on its own node's GPU type."""
    peaks = {}
    for job, pp_ranks in iter_plans_by_device(plan):
        name = node_device_names(job.resolved.cluster)[0]
        for pp_rank in pp_ranks or range(plan.parallelism.pipeline):
            peaks[name, pp_rank] = find_step_peak(job, ranks=(pp_rank,)).breakdown.total
    names = node_device_names(plan.cluster)
    rank_peaks = []
    for rank in range(plan.world_size):
        pp_rank, _ = plan.parallelism.parallel_dims.locate_device(rank)
        rank_peaks.append(peaks[names[rank // plan.cluster.gpus_per_node], pp_rank])
    return rank_peaks
