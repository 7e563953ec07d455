"""How sure the order of two plans is, where the range of their ratio includes 1.

That range must hold the size of a lead, which is much harder to predict than its sign. The shares
of published pairs in the right order are in `docs/measurements.md` and `docs/accuracy.md`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal

from rehearsal.simulator.analyses.named_variants import PLAN_KEY, VARIANT_KEY
from rehearsal.simulator.output.reporting.network_caveats import MIN_TCP_LEAD, TCP_LEAD
from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.network.unseen_links import has_long_links
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.assumptions.transport_limits import TCP_WINDOW_KEY
from rehearsal.simulator.prediction.sweeping.point_ranges import without_ranges
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, is_comparable
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    compare_hosts,
    error_range,
    has_other_scheme,
)
from rehearsal.simulator.timing.measured_network_rates import crosses_unmeasured_omni_path
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import RDMA_KINDS
from rehearsal.units import Ratio, Seconds

MIN_LEAD: Ratio = 1.05
_TRANSPORT_KEYS = frozenset({LINK_KEY, NICS_KEY, TCP_WINDOW_KEY, VARIANT_KEY, PLAN_KEY})
PairKind = Literal["equal GPUs and scheme", "servers, gossip and all-reduce", "other"]


def classify_pair(first: Plan, second: Plan) -> PairKind:
    """Return the kind of published pairs that says how sure the order of two plans is."""
    if _count_gpus(first) != _count_gpus(second):
        return "other"
    if not has_other_scheme(first, second):
        return "equal GPUs and scheme"
    if _exchanges_in_every_step(first) and _exchanges_in_every_step(second):
        return "servers, gossip and all-reduce"
    return "other"


def _count_gpus(plan: Plan) -> dict[str, int]:
    node_size = plan.cluster.gpus_per_node
    return {device.name: n * node_size for device, n in count_nodes_by_device(plan.cluster)}


def _exchanges_in_every_step(plan: Plan) -> bool:
    sync = plan.synchronization
    if sync.is_function or sync.all_reduces_parameters or sync.spec.shares_memory:
        return False
    return max(sync.period, sync.n_push) == 1


def is_probably_faster(point: SweepPoint, rival: SweepPoint) -> bool:
    """Return whether a lead is of the kind that usually holds, although its range includes 1."""
    has_lead = _has_open_lead(point, rival, "equal GPUs and scheme", MIN_LEAD)
    return has_lead and not _may_lose_lead(point, rival)


def _may_lose_lead(point: SweepPoint, rival: SweepPoint) -> bool:
    """Return whether the host of offloading or the rate of Omni-Path can reverse a lead.

    Few of the published pairs depend on either, so their record does not apply.
    """
    leader, other = point.measures, rival.measures
    assert point.plan and leader and other  # noqa: PT018 - narrows types
    slowdown = compare_hosts(other.offload_ratios, leader.offload_ratios)
    if crosses_unmeasured_omni_path(point.plan.cluster):
        slowdown *= compare_hosts(other.host_ratios, leader.host_ratios)
    return leader.throughput / slowdown < other.throughput


def describe_coin_toss(point: SweepPoint, rivals: Mapping[str, SweepPoint]) -> str:
    """Name the first rival, if any, whose other scheme may well be the faster one."""
    for name, rival in rivals.items():
        if _has_open_lead(point, rival, "servers, gossip and all-reduce", 1.0):
            advice = "time both on your nodes with `simulate validate`"
            return f"Against {name}, such a lead is a coin toss: {advice}."
    return ""


def describe_tcp_lead(rows: Iterable[tuple[Mapping[str, Any], Any]]) -> str:
    """Say that it is unchecked if TCP beats RDMA on a long link, in rows that are otherwise alike.

    Args:
        rows: The swept values and the point of each row, of a training plan or a collective.
    """
    over_tcp = []
    slowest_over_rdma: dict[str, float] = {}
    for settings, point in rows:
        if not (point.is_feasible and point.plan and (network := point.plan.cluster.network)):
            continue
        others = repr([item for item in settings.items() if item[0] not in _TRANSPORT_KEYS])
        time = _get_time_per_work(point)
        link = catalogue.get_link(network.link)
        if link.uses_sockets:
            over_tcp.append((others, time, point.plan.cluster))
        elif link.kind in RDMA_KINDS:
            slowest_over_rdma[others] = max(time, slowest_over_rdma.get(others, 0.0))
    for others, time, cluster in over_tcp:
        if MIN_TCP_LEAD * time < slowest_over_rdma.get(others, 0.0) and has_long_links(cluster):
            return f"{TCP_LEAD}."
    return ""


def _get_time_per_work(point: Any) -> Seconds:
    """Return the time per token or sample of a training plan, or the time of a collective."""
    if isinstance(point, SweepPoint):
        assert point.measures
        return 1 / point.measures.throughput
    return float(point.time_s)


def _has_open_lead(point: SweepPoint, rival: SweepPoint, kind: PairKind, min_lead: Ratio) -> bool:
    if not (point.plan and rival.plan and point.measures and rival.measures):
        return False
    lead = point.measures.throughput / rival.measures.throughput
    if lead <= min_lead or not is_comparable(point, rival):
        return False
    if classify_pair(point.plan, rival.plan) != kind:
        return False
    # Further predictions only widen the range, so most leads are open without them.
    pairs = (without_ranges(rival), without_ranges(point)), (rival, point)
    return any(round(lead * error_range(*pair).low, 2) <= 1 for pair in pairs)  # as it is printed
