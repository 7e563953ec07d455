"""Find the network from which a fit starts, if the runs are far from that of their plans.

The priors and curves of a fit cover a few times the usual time per byte. A guessed link can be off
by a factor of a thousand, and a guessed NIC can be too slow for what was measured.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from math import exp, log
from statistics import geometric_mean
from typing import NamedTuple

from scipy.optimize import brentq

from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.calibration.from_training.responses import Response
from rehearsal.calibration.network_record import iter_larger_nic_counts
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import (
    get_link_parameter,
    profile_with_parameters,
)
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.units import Ratio

_NODE_PARAMETERS = ("site.compute", "site.host")
_MAX_FACTOR: Ratio = 1e5
_COVERED_FACTORS = (0.7, 4.0)  # a fit finds these by itself
_LINE_RATE_MARGIN: Ratio = 1.1  # of a step time, before another NIC is needed


class NetworkStart(NamedTuple):
    """Runs with enough NICs, and prior values with the network's factor that explains them."""

    plans: Sequence[MeasuredPlan]
    values: ParameterValues
    has_more_nics: bool


def start_from_measured_rate(
    measured_plans: Sequence[MeasuredPlan], responses: Sequence[Response]
) -> NetworkStart | None:
    """Solve for the network of the largest run; None if it has none, or needs no unusual one."""
    timed = [
        pair
        for pair in zip(measured_plans, responses, strict=True)
        if not pair[0].record.is_profiled
    ]
    spanning = [pair for pair in timed if spans_nodes(pair[0])]
    if not spanning:
        return None
    measured, response = max(spanning, key=lambda pair: pair[0].plan.cluster.nodes)
    # Whatever slows the runs on one node is not the network.
    local = [each.measured[0] / each.times[0] for other, each in timed if not other.record.network]
    node_factor = geometric_mean(local or [1.0])
    values = dict(response.prior_values)
    values |= {name: node_factor * values[name] for name in _NODE_PARAMETERS}
    name = get_link_parameter(measured.plan.built_cluster.network)
    assert measured.record.network is not None
    for num_nics in (None, *iter_larger_nic_counts(measured.record.network)):
        plan = with_nics(measured, measured, num_nics).plan
        factor = solve_network_factor(response, plan, values, name)
        if factor is None:
            continue
        low, high = _COVERED_FACTORS
        if num_nics is None and low < factor < high:
            return None
        start = {**response.prior_values, name: float(f"{factor * values[name]:.4g}")}
        return NetworkStart(
            [with_nics(each, measured, num_nics) for each in measured_plans], start, bool(num_nics)
        )
    return None


def spans_nodes(measured: MeasuredPlan) -> bool:
    """Return whether a run crosses NICs, but no link between sites."""
    return measured.record.network is not None and count_sites(measured.plan.cluster) == 1


def solve_network_factor(
    response: Response, plan: ResolvedPlan, values: ParameterValues, name: str
) -> Ratio | None:
    """Return the factor on a parameter that gives a run's time; None if its NICs cannot."""

    @cache
    def error(log_factor: float) -> float:
        time = response.simulate({**values, name: exp(log_factor) * values[name]}, plan)[0]
        return log(time / response.measured[0])

    cluster = plan.built_cluster
    line_rate = cluster.nics_per_node * cluster.network.bandwidth
    profile = profile_with_parameters(plan, values, follows_runs=False)
    fastest = log(node_bandwidth(cluster, profile) / line_rate)
    slowest = log(_MAX_FACTOR)
    if error(fastest) > log(_LINE_RATE_MARGIN) or error(slowest) < 0:
        return None
    if error(fastest) > 0:
        return exp(fastest)
    return exp(brentq(error, fastest, slowest, xtol=0.01))


def with_nics(measured: MeasuredPlan, other: MeasuredPlan, num_nics: int | None) -> MeasuredPlan:
    """Return a run with another number of NICs, if it has the same network as the other."""
    network = measured.record.network
    if network is None or num_nics in {None, network.nics_per_node}:
        return measured
    if measured.plan.cluster.network != other.plan.cluster.network:
        return measured
    plan = vary_plan(measured.plan, {NICS_KEY: num_nics})
    # The stored plan stays as the user wrote it, and takes the count from its profile.
    record = measured.record.with_derived(network=network.with_derived(nics_per_node=num_nics))
    return measured._replace(plan=plan, record=record)
