"""Start a fit to runs over a link with an `nccl_rate` from that rate, as predictions assume it.

The network's parameter is a factor on the line rate, of which NCCL's known rate is a small part. A
site may have either, so the fit starts from the one that is nearer to its largest run.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import log

from rehearsal.calibration.from_training.network_start import spans_nodes
from rehearsal.calibration.from_training.responses import Response
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import profile_with_parameters
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.measured_network_rates import crosses_assumed_rate

_PARAMETER = "site.network"
_NUM_ITERATIONS = 4  # a slow link has only a part of the site's losses


def with_assumed_rate_start(
    values: ParameterValues, measured_plans: Sequence[MeasuredPlan]
) -> ParameterValues:
    """Return the prior values, with NCCL's known rate if the runs across nodes suggest it."""
    spanning = list(filter(spans_nodes, measured_plans))
    if not spanning or not all(
        crosses_assumed_rate(measured.plan.cluster) for measured in spanning
    ):
        return values
    measured = max(spanning, key=lambda measured: measured.plan.cluster.nodes)

    def miss(start: ParameterValues) -> float:
        return abs(log(Response(measured.plan, start).times[0] / measured.record.step_time_s))

    return min(_slow_to_known_rate(measured.plan, values), values, key=miss)


def _slow_to_known_rate(plan: ResolvedPlan, values: ParameterValues) -> ParameterValues:
    cluster = plan.built_cluster
    slowed = dict(values)
    for _ in range(_NUM_ITERATIONS):
        profile = profile_with_parameters(plan, slowed, follows_runs=False)
        slowed[_PARAMETER] *= node_bandwidth(cluster, profile) / cluster.network.nccl_rate
    return slowed
