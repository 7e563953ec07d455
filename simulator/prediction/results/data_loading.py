"""The time that a step waits for the data loader.

Assumes: each node prefetches its samples, so the slower of loading and training sets the
steady-state step time.
"""

from __future__ import annotations

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import PerSecond, Seconds


def data_loader_wait(plan: ResolvedPlan, step_time: Seconds) -> Seconds:
    """Return the time per step that nodes wait for samples [s].

    The wait is max(0, global batch / (nodes · read rate) - step time), where `step_time` excludes
    it.
    """
    rate = plan.cluster.read_rate
    if rate is None:
        return 0.0
    return max(time_loading(plan, rate) - step_time, 0.0)


def time_loading(plan: ResolvedPlan, rate: PerSecond) -> Seconds:
    """Return the time in which nodes that each read `rate` samples per second load a batch [s]."""
    num_samples = plan.batch.global_
    if plan.batch.balance == "time":  # the nodes with the largest share decide
        num_samples = plan.num_microbatches * plan.batch.micro * plan.parallelism.data
    return num_samples / (plan.cluster.nodes * rate)
