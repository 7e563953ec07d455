"""Run the ops of a job on an engine.

Recent steps are cached, because plans that differ only in their global batch size, or in keys such
as a price, are extrapolated from the same short step. A search also comes back to its best layouts,
for their ranges.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_dependencies import get_workload_order
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes, raise_deadlock
from rehearsal.simulator.lowering.cache import MAX_CACHED_OPS
from rehearsal.simulator.prediction.step.job import Job, build_job_graph
from rehearsal.simulator.prediction.step.nic_contention import share_nics
from rehearsal.simulator.prediction.step.step_time import step_time
from rehearsal.simulator.primitives.workload import KernelSequence, Workload
from rehearsal.simulator.process.bounded_cache import BoundedCache
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.node_costs import CostModels
from rehearsal.simulator.timing.op_timing import OpTiming
from rehearsal.units import Bytes, Count, Seconds

_BYTES_PER_OP: Bytes = 600  # with its workload, which an entry keeps alive
_MIN_OPS_PER_ENTRY = 4000  # steps of one workload have one hash, so there must not be many
_STEPS = BoundedCache(max_bytes=_BYTES_PER_OP * MAX_CACHED_OPS)


class SimulatedStep(NamedTuple):
    """A simulated training step: its job, op dependency graph and op start and end times."""

    job: Job
    graph: OpGraph
    times: OpTimes

    @property
    def time(self) -> Seconds:
        """The step time [s]."""
        return step_time(self.job, self.times)


@dataclass(frozen=True, slots=True)
class _GraphKey:
    """Cache key with everything that `build_job_graph` and `share_nics` read."""

    workload: Workload
    timings: dict[KernelSequence, OpTiming] = field(hash=False)
    cost_model: CostModel = field(hash=False)
    cost_models: Mapping[KernelSequence, CostModels] | None = field(hash=False)
    shared_cores: Count | None
    job: Job = field(compare=False)


def run_ops(job: Job, engine: Callable[[OpGraph], OpTimes] = compute_longest_path) -> SimulatedStep:
    """Simulate every op of a job.

    Raises:
        DeadlockError: The schedule cannot finish.
    """
    cores = job.resolved.cluster.shared_cores
    key = _GraphKey(job.workload, job.timings, job.cost_model, job.cost_models, cores, job)
    if engine is compute_longest_path and not cores and _needs_event_loop(job):
        engine = simulate_events  # the same loop, so both engines find one cache entry
    run = partial(_run_graph, key, engine)
    num_ops = max(len(job.workload.op_table.ranks), _MIN_OPS_PER_ENTRY)
    if job.routed is not None or num_ops > MAX_CACHED_OPS / 2:
        return SimulatedStep(job, *run())  # the cache would keep a graph or a huge workload alive
    graph, times = _STEPS.look_up((key, engine), run, lambda _: _BYTES_PER_OP * num_ops)
    return SimulatedStep(job, graph, times)


def _needs_event_loop(job: Job) -> bool:
    """Return whether messages run concurrently with kernels, and slow them down."""
    is_serialized = get_workload_order(job.workload).dependencies.is_serialized
    if job.cost_models and not is_serialized:
        return any(each[0].profile.overlap_slowdown > 0 for each in job.cost_models.values())
    return job.profile.overlap_slowdown > 0 and not is_serialized


def _run_graph(key: _GraphKey, engine: Callable[[OpGraph], OpTimes]) -> tuple[OpGraph, OpTimes]:
    graph = build_job_graph(key.job)
    times = engine(graph)
    # An op that never ran has a negative end time. With a topological order, all ops run.
    if len(graph.topological_order) < len(times.end) and min(times.end) < 0:
        raise_deadlock(key.workload, times.end)
    return graph, share_nics(key.job, graph, times)
