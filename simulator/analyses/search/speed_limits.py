"""The step time that a search's limits require, and the node counts that cannot reach it."""

from __future__ import annotations

from math import inf

from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.prediction.results.flops_utilization import (
    bound_gpu_time,
    count_step_tokens,
)
from rehearsal.simulator.prediction.training_run.run_cost import count_run_steps
from rehearsal.units import Seconds


def find_max_step_time(request: SearchRequest) -> Seconds:
    """Return the step time above which a layout certainly misses a limit; inf if it is unknown.

    A faster layout can still miss a deadline, because checkpoints and failures take time too.
    """
    plan = request.resolved
    limits = request.limits
    # The steps of RL and of independent workers do not each train on one global batch.
    if request.plan.rollout or request.plan.simulates_workers:
        return inf
    max_times = [limits.get("step", inf)]
    if "throughput" in limits:
        max_times.append(count_step_tokens(plan) / limits["throughput"])
    # No budget is below the prediction, so a limit on it is a deadline too.
    deadline = min(limits.get("days", inf), limits.get("days_budget", inf))
    if deadline < inf:
        max_times.append(deadline / count_run_steps(plan))
    return min(max_times)


def is_too_slow_at_peak(request: SearchRequest, nodes: int) -> bool:
    """Return whether a node count misses a limit even if all its GPUs run at peak FLOP/s."""
    cluster = request.plan.cluster
    max_time = find_max_step_time(request)
    if max_time == inf or has_mixed_devices(cluster):
        return False
    return bound_gpu_time(request.resolved) > max_time * nodes * cluster.gpus_per_node
