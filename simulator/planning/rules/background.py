"""Validates background traffic and loads the plans of background jobs."""

# ruff: noqa: PLC0415 - plans are read by what checks plans

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.tables.cluster import BackgroundSection, ClusterSection
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.topologies.units import Seconds, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.planning.plan import Plan

_TABLE = "cluster.background"
_FORMS = "set from, to and rate for a flow, or plan and first_node for another job"
# Keys of a flow, and the fields that hold them.
_FLOW = {"from": "from_", "to": "to", "rate": "rate", "size": "size", "period": "period"}
# Shorter ones cost events without end, for what a steady flow does as well.
_LEAST_PERIOD: Seconds = 10e-6
_NO_ROOM = "use a larger network or fewer nodes"
_PAIR = {"size": "1 GB", "period": "100 ms"}


def background_faults(cluster: ClusterSection, num_nodes: int) -> Iterator[Fault]:
    """Faults in the cross traffic of a plan.

    Args:
        cluster: the plan's hardware.
        num_nodes: hosts of its network, those that it leaves free included [1].
    """
    if not cluster.background:
        return
    network = cluster.network
    if network is None or cluster.nodes == 1:
        yield Fault(
            _TABLE, "a single-node job has no network to share with background traffic", "remove it"
        )
        return
    if network.topology == "switch":
        problem = 'topology = "switch" has no shared links, so background traffic has no effect'
        remedy = 'set topology = "star" in [cluster.network]'
        yield Fault(_TABLE, problem, remedy, involves=("cluster.network.topology",))
        return
    taken = dict.fromkeys(range(cluster.nodes), "used by this job")
    for number, traffic in enumerate(cluster.background):
        key = f"{_TABLE}[{number}]"
        faults = list(_form_faults(key, traffic))
        yield from faults
        if faults:
            continue
        if traffic.plan is None:
            yield from _flow_faults(key, traffic, num_nodes)
        else:
            yield from _job_faults(key, traffic, cluster, num_nodes, taken)


def _form_faults(key: str, traffic: BackgroundSection) -> Iterator[Fault]:
    """Faults where the keys are neither those of a flow nor those of a job."""
    has = [name for name in _FLOW if getattr(traffic, _FLOW[name]) is not None]
    if traffic.plan is not None:
        if has:
            problem = f"mixes the keys of a job (plan) and of a flow ({', '.join(has)})"
            yield Fault(key, problem, _FORMS)
    elif not has:
        yield Fault(key, "describes neither a flow nor a job", _FORMS)
    else:
        if traffic.first_node is not None:
            problem = "applies only to a background job, but plan is not set"
            yield Fault(f"{key}.first_node", problem, _FORMS)
        for name in ("from", "to"):
            if name not in has:
                yield Fault(f"{key}.{name}", "is missing", f"add {name} = 0")
        yield from _amount_faults(key, has)


def _amount_faults(key: str, has: list[str]) -> Iterator[Fault]:
    """Faults where a flow has neither a rate, nor a size and a period."""
    pair = [name for name in _PAIR if name in has]
    if "rate" in has and pair:
        problem = "cannot be combined with size or period"
        yield Fault(f"{key}.rate", problem, "remove one of them")
    elif "rate" not in has and not pair:
        remedy = 'add rate = "5 Gbit/s", or a size and a period'
        yield Fault(key, "the flow has no rate", remedy)
    elif "rate" not in has:
        for name, example in _PAIR.items():
            if name not in pair:
                yield Fault(f"{key}.{name}", "is missing", f'add {name} = "{example}"')


def _flow_faults(key: str, traffic: BackgroundSection, num_nodes: int) -> Iterator[Fault]:
    for name, node in (("from", traffic.from_), ("to", traffic.to)):
        if node is not None and node >= num_nodes:
            remedy = f"node indices are 0 to {num_nodes - 1}"
            yield Fault(f"{key}.{name}", f"there is no node {node}", remedy)
    if traffic.from_ == traffic.to:
        problem = f"node {traffic.from_} is both the source and the destination"
        yield Fault(f"{key}.to", problem, "choose a different node")
    if traffic.size and traffic.period and traffic.period < _LEAST_PERIOD:
        rate = format_quantity(traffic.size / traffic.period, "B/s")
        yield Fault(
            f"{key}.period",
            "a period below 10 us is equivalent to a continuous flow",
            f'replace size and period with rate = "{rate}"',
        )


def _job_faults(
    key: str,
    traffic: BackgroundSection,
    cluster: ClusterSection,
    num_nodes: int,
    taken: dict[int, str],
) -> Iterator[Fault]:
    """Faults in another job, whose nodes are taken.

    Args:
        key: of its table.
        traffic: that it makes.
        cluster: the plan's hardware.
        num_nodes: hosts of the network [1].
        taken: nodes that are in use, and whose they are.
    """
    key, place = f"{key}.plan", f"{key}.first_node"
    name = shown(Path(str(traffic.plan)).name)
    try:
        other_plan = other_job(traffic)
    except PlanError as error:
        first = error.faults[0]
        problem = f"{name}: {first.key}: {first.problem}"
        yield Fault(key, problem, first.remedy)
        return
    begin, nodes = traffic.first_node, other_plan.cluster.nodes
    used = range(begin or 0, (begin or 0) + nodes)
    if begin is None:
        yield Fault(place, "is missing", _room(nodes, num_nodes, taken, "add "))
    elif used.stop > num_nodes:
        problem = f"the job needs {begin} + {nodes} = {begin + nodes} hosts, but the network has"
        problem = f"{problem} {num_nodes}"
        yield Fault(key, problem, _NO_ROOM, involves=(place,))
    elif problem := _overlap(used, taken):
        remedy = _room(nodes, num_nodes, taken)
        yield Fault(place, problem, remedy, involves=(key, "cluster.nodes"))
    else:
        taken.update(dict.fromkeys(used, f"used by {name}"))
    inside, here = other_plan.cluster.devices_per_node, cluster.devices_per_node
    if inside != here:
        problem = f"that job has {inside} GPUs per node, but this one has {here}"
        yield Fault(key, problem, "use the same number of GPUs per node in both plans")


def _overlap(used: range, taken: dict[int, str]) -> str:
    """Nodes that are in use already, and whose the first of them is; or ""."""
    both = [node for node in used if node in taken]
    if not both:
        return ""
    owner = taken[both[0]]
    last = max(node for node in both if taken[node] == owner)
    if last == both[0]:
        return f"node {last} is {owner}"
    return f"nodes {both[0]}-{last} are {owner}"


def _room(nodes: int, num_nodes: int, taken: dict[int, str], verb: str = "try ") -> str:
    """The first place with so many free nodes in a row, as a remedy."""
    for begin in range(num_nodes - nodes + 1):
        if not any(node in taken for node in range(begin, begin + nodes)):
            return f"{verb}first_node = {begin}"
    return _NO_ROOM


def other_job(traffic: BackgroundSection) -> Plan:
    """Plan of another job on the same network.

    Raises:
        PlanError: it is no plan, or has cross traffic of its own.
    """
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.planning.text.reading import read_mapping

    assert traffic.plan is not None
    _, mapping = read_mapping(traffic.plan)
    cluster = mapping.get("cluster")
    if isinstance(cluster, Mapping) and cluster.get("background"):
        problem = "a background job cannot have background traffic of its own"
        raise PlanError([Fault(_TABLE, problem, "remove it from one of the two plans")])
    plan = Plan.load(traffic.plan)
    if plan.is_run:
        problem = "a background job must be synchronous and run on identical nodes"
        remedy = 'use a job with scheme = "all-reduce" and no stragglers, jitter or pauses'
        raise PlanError([Fault("synchronization.scheme", problem, remedy)])
    if plan.synchronization.dedicated_servers:
        problem = "a background job cannot have dedicated parameter servers"
        key = "synchronization.dedicated_servers"
        raise PlanError([Fault(key, problem, "set it to false")])
    return plan
