"""Estimate a step on a topology graph quickly, without contention between its messages.

An estimate is a prediction of the user's own plan; only its cost model is another. It may choose
what to simulate. Whether it may be shown is decided in `prediction/proposals.py`.
"""

# ruff: noqa: PLC0415 - only graphs need NumPy

from __future__ import annotations

from collections import Counter

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.measured_job import with_job_factor
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.step_breakdown import overlap_durations
from rehearsal.simulator.prediction.results.step_prediction import build_prediction
from rehearsal.simulator.prediction.results.timed_step import time_step
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.prediction.step.sampled_step import (
    can_sample_messages,
    partition_with_sampled_messages,
)
from rehearsal.simulator.primitives.workload import LAYER_AXES, list_sequence_messages
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Ratio, Seconds


@gc_disabled()
def estimate_step(plan: ResolvedPlan, seed: int | None = None) -> Prediction | None:
    """Predict a step without link contention, timing collectives on the plan's topology.

    Args:
        seed: The ECMP hash. By default, each message takes its median time on a few.

    Returns:
        None if the topology carries traffic other than the plan's collectives.
    """
    estimate = _estimate(plan, seed)
    return estimate and with_job_factor(estimate, lambda other: _estimate(other, seed))


def _estimate(plan: ResolvedPlan, seed: int | None) -> Prediction | None:
    if not can_sample_messages(plan):
        return None
    check_simulation_cost(plan.source)
    timed_step = time_step(partition_with_sampled_messages(plan, seed))
    return build_prediction(timed_step, "analytical", seed=0)


def measure_message_overlap(estimate: Prediction) -> Ratio:
    """Return the mean fraction of an estimated step in which a rank's messages overlap.

    Sharing links would delay each of two overlapping messages by at most that time.
    """
    job, timeline = estimate.known_from.longer
    if job.cost_model.dims.is_pp_before_dp:
        return 1.0  # stages on one node share its NICs, so their messages may overlap at any time
    overlap = 0.0
    during_passes = 0.0
    for activity in timeline.activity:
        busy_intervals = []
        latest_end = 0.0
        for start, end in sorted(activity.comm_spans):
            overlap += max(min(end, latest_end) - start, 0.0)
            if end > latest_end:
                busy_intervals.append((max(start, latest_end), end))
                latest_end = end
        passes = [span[:2] for span in activity.compute_spans]
        during_passes += sum(overlap_durations(passes, busy_intervals))
    # The messages of TP, CP and EP have no spans of their own, but lie somewhere in the passes.
    overlap += min(during_passes, _sum_layer_message_times(job))
    return overlap / (len(timeline.sim_ranks) * timeline.step_time)


def _sum_layer_message_times(job: Job) -> Seconds:
    """Return the time of the TP, CP and EP messages between nodes, summed over simulated ranks."""
    from rehearsal.simulator.engines.routing.workload_routing import list_intra_node_axes

    axes = set(LAYER_AXES).difference(list_intra_node_axes(job.cost_model))
    messages = list_sequence_messages(job.workload.sequences)
    total = 0.0
    for index, num_ops in Counter(job.workload.op_table.sequence_indices).items():
        for message, count in messages[index]:
            if message.axis in axes:
                total += num_ops * count * job.cost_model.message_time(message)
    return total
