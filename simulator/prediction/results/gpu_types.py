"""The memory and the idle time of each GPU type in a mixed cluster."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.simulator.planning.hardware.node_devices import (
    NodeKind,
    build_device,
    list_node_kinds,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.topologies.hardware import Device
from rehearsal.units import Bytes, Seconds


class GpuType(NamedTuple):
    """The GPUs of one type in a mixed cluster.

    Fields:
        name: The type, as the catalogue or the plan's device file names it.
        memory_peak_bytes: The highest peak of any of them [B].
        idle_s: The time per step in which one runs neither a kernel nor a collective between its
            kernels, as a mean over them [s].
    """

    name: str
    device: Device
    nodes: int
    gpus: int
    memory_peak_bytes: Bytes
    idle_s: Seconds

    def to_json(self) -> dict[str, str | float]:
        """Return the GPUs' number, memory and idle time."""
        return {
            "device": self.device.name,
            "nodes": self.nodes,
            "gpus": self.gpus,
            "memory_peak_bytes": self.memory_peak_bytes,
            "memory_capacity_bytes": self.device.memory,
            "idle_s": self.idle_s,
        }


class NodeTimes(NamedTuple):
    """What the GPUs on one kind of node do in a step, summed over these GPUs [s].

    Fields:
        compute, host: Their own kernels, and the launches of these.
        collectives: The collectives between their kernels.
        lockstep_wait: How much longer the same kernels take on the slowest GPU in lockstep.
    """

    compute: Seconds
    host: Seconds
    collectives: Seconds
    lockstep_wait: Seconds

    @property
    def busy(self) -> Seconds:
        """The time in which they are not idle."""
        return self.compute + self.collectives


def sum_node_times(step: StepExtrapolation) -> dict[NodeKind, NodeTimes]:
    """Return the times of each kind of node in a whole step."""
    totals = step.extrapolate_totals(_sum_job_times)
    kinds = dict.fromkeys(kind for kind, _ in totals)
    return {kind: NodeTimes(*(totals[kind, name] for name in NodeTimes._fields)) for kind in kinds}


def _sum_job_times(job: Job, _: Timeline) -> dict[tuple[NodeKind, str], Seconds]:
    """Return each field of `NodeTimes` for each kind of node, summed over a job's ops."""
    table = job.workload.op_table
    calls = zip(table.sequence_indices, table.ranks, table.streams, strict=True)
    rank_gpus = [job.list_gpus(sim_rank) for sim_rank in job.workload.sim_ranks]
    routed_messages = job.routed.messages if job.routed else {}
    totals: dict[tuple[NodeKind, str], Seconds] = defaultdict(float)
    for (index, ranks, stream), num_ops in Counter(calls).items():
        if stream != "compute":
            continue
        sequence = job.workload.sequences[index]
        simulated = job.timings[sequence]
        for kind, cost_model, num_gpus in (gpus for rank in ranks for gpus in rank_gpus[rank]):
            own = simulated  # the time of a route is the same for all its GPUs
            if job.node_costs and sequence not in routed_messages:
                own = cost_model.sequence_timing(sequence)
            wait = max(simulated.compute_time - own.compute_time, 0.0)
            compute = simulated.compute_time - wait
            collectives = min(own.comm_time, simulated.comm_time)
            times = NodeTimes(compute, own.host_time, collectives, wait)
            for name, time in times._asdict().items():
                totals[kind, name] += num_ops * num_gpus * float(time)
    return totals


def list_gpu_types(
    cluster: ClusterSection,
    step_time: Seconds,
    busy_times: Mapping[str, Seconds],
    peaks: Mapping[str, Bytes],
) -> tuple[GpuType, ...]:
    """Return a cluster's GPU types in rank order.

    Args:
        busy_times: By type, the time per step in which its GPUs are not idle, summed over them.
        peaks: The peak memory of each type.
    """
    gpu_types = []
    for name, num_nodes in Counter(kind.device for kind in list_node_kinds(cluster)).items():
        num_gpus = num_nodes * cluster.gpus_per_node
        idle_time = max(step_time - busy_times[name] / num_gpus, 0.0)
        device = build_device(cluster, name)
        gpu_types.append(GpuType(name, device, num_nodes, num_gpus, peaks[name], idle_time))
    return tuple(gpu_types)


def sum_busy_times(step: StepExtrapolation) -> dict[str, Seconds]:
    """Return `NodeTimes.busy` for each GPU type, with or without a slowdown."""
    busy_times: dict[str, Seconds] = defaultdict(float)
    for kind, times in sum_node_times(step).items():
        busy_times[kind.device] += times.busy
    return busy_times
