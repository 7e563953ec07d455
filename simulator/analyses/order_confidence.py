"""How sure the order of two plans is, where the range of their ratio includes 1."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from rehearsal.simulator.analyses.named_variants import PLAN_KEY, VARIANT_KEY
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.network_caveats import MIN_TCP_LEAD, TCP_LEAD
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.network.unseen_links import has_long_links
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.assumptions.transport_limits import TCP_WINDOW_KEY
from rehearsal.simulator.prediction.intervals.table import get_command
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, is_comparable
from rehearsal.simulator.prediction.sweeping.ratio_range import error_range, estimate_chance_of_lead
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import RDMA_KINDS
from rehearsal.units import Ratio, Seconds

MIN_LEAD: Ratio = 1.05
_TRANSPORT_KEYS = frozenset({LINK_KEY, NICS_KEY, TCP_WINDOW_KEY, VARIANT_KEY, PLAN_KEY})
_TWO_NODE_RUNS = (
    "to settle their ratio, time each on two nodes with the same batch per GPU, and add both runs"
    " to one profile"
)
PROBABLE: Ratio = 0.65
"""The chance from which a lead is called probable. `docs/accuracy.md` says how often it held."""


def is_probably_faster(point: SweepPoint, rival: SweepPoint) -> bool:
    """Return whether a lead probably holds, although its range includes 1."""
    return _has_open_lead(point, rival) and estimate_chance_of_lead(point, rival) >= PROBABLE


def advise_on_schemes(winner: int, rows: Mapping[int, SweepPoint]) -> Finding | None:
    """Advise to time the winner and the first rival whose other scheme may well be faster.

    The software of servers and gossip is so uncertain that they need runs whatever their lead.

    Args:
        rows: The winner and its rivals, by their index in the result's rows.
    """
    point = rows[winner]
    rivals = {row: rival for row, rival in rows.items() if _has_other_scheme(point, rival)}
    for row, rival in rivals.items():
        if _needs_two_node_runs(point, rival):
            command = get_command("run")
            return Finding("next step", _TWO_NODE_RUNS, rows=(winner, row), command=command)
    for row, rival in rivals.items():
        if _has_open_lead(point, rival) and estimate_chance_of_lead(point, rival) < PROBABLE:
            text = "their order is a coin toss, so time both on your nodes"
            return Finding("next step", text, rows=(winner, row), command="simulate validate")
    return None


def _needs_two_node_runs(point: SweepPoint, rival: SweepPoint) -> bool:
    """Return whether a lead involves servers or gossip, and lacks a run on several nodes."""
    if not (point.plan and rival.plan and point.measures and rival.measures):
        return False
    if point.measures.throughput <= rival.measures.throughput or not is_comparable(point, rival):
        return False
    plans = (point.plan, rival.plan)
    schemes = [plan.synchronization for plan in plans]
    is_uncertain = any(each.uses_servers or each.scheme == "gossip" for each in schemes)
    spans_nodes = all(plan.cluster.nodes > 1 for plan in plans)
    return is_uncertain and spans_nodes and not all(map(_has_run_across_nodes, plans))


def _has_run_across_nodes(plan: Plan) -> bool:
    calibration = load_profile(plan.cluster.profile).calibration if plan.cluster.profile else None
    runs = calibration.runs if calibration else ()
    scheme = plan.synchronization.scheme
    return any(run.network and run.settings.get("scheme") == scheme for run in runs)


def _has_other_scheme(*points: SweepPoint) -> bool:
    return len({point.plan.synchronization.scheme for point in points if point.plan}) > 1


def warn_of_tcp_lead(rows: Iterable[tuple[Mapping[str, Any], Any]]) -> Finding | None:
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
        time = get_time_per_work(point)
        link = catalogue.get_link(network.link)
        if link.uses_sockets:
            over_tcp.append((others, time, point.plan.cluster))
        elif link.kind in RDMA_KINDS:
            slowest_over_rdma[others] = max(time, slowest_over_rdma.get(others, 0.0))
    for others, time, cluster in over_tcp:
        if MIN_TCP_LEAD * time < slowest_over_rdma.get(others, 0.0) and has_long_links(cluster):
            return Finding("warning", TCP_LEAD, key=LINK_KEY)
    return None


def get_time_per_work(point: Any) -> Seconds:
    """Return the time per token or sample of a training plan, or the time of a collective."""
    if isinstance(point, SweepPoint):
        assert point.measures
        return 1 / point.measures.throughput
    return float(point.time_s)


def _has_open_lead(point: SweepPoint, rival: SweepPoint) -> bool:
    if not (point.measures and rival.measures and is_comparable(point, rival)):
        return False
    lead = point.measures.throughput / rival.measures.throughput
    return lead > 1 and round(lead * error_range(rival, point).low, 2) <= 1  # as it is printed
