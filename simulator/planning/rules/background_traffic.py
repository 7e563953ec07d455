"""Validate background traffic: single flows, and other jobs on the same network."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.sections.cluster import BackgroundSection, ClusterSection
from rehearsal.units import Seconds, format_quantity

JobLoader = Callable[[str], ClusterSection]
"""Returns the cluster of the background job whose plan is at a path, or raises `PlanError`."""

_SECTION_KEY = "cluster.background"
_FLOW_OR_JOB_HINT = "set from, to and rate for a flow, or plan and first_node for another job"
_FLOW_KEYS = ("from", "to", "rate", "size", "period")
# Shorter periods create too many events and act like a continuous flow.
_MIN_PERIOD: Seconds = 10e-6
_NO_FREE_NODES_HINT = "use a larger network or fewer nodes"
_PERIODIC_FLOW_EXAMPLES = {"size": "1 GB", "period": "100 ms"}


def check_background_traffic(
    cluster: ClusterSection, num_hosts: int, load_job: JobLoader
) -> Iterator[PlanIssue]:
    """Yield the validation errors of the `[[cluster.background]]` traffic entries.

    Args:
        num_hosts: All hosts of the network, including those that the job does not use.
    """
    if not cluster.background:
        return
    network = cluster.network
    if network is None or cluster.nodes == 1:
        problem = "a single-node job has no network to share with background traffic"
        yield PlanIssue(_SECTION_KEY, problem, "remove it")
        return
    if network.topology == "switch" and count_sites(cluster) == 1:
        problem = 'topology = "switch" has no shared links, so background traffic has no effect'
        hint = 'set topology = "star" in [cluster.network]'
        yield PlanIssue(_SECTION_KEY, problem, hint, related_keys=("cluster.network.topology",))
        return

    # Each background job claims its hosts in turn, so that an overlap can name the first owner.
    hosts = range(cluster.nodes) if isinstance(network.placement, str) else network.placement
    owner_by_node = dict.fromkeys(hosts, "used by this job")
    for index, traffic in enumerate(cluster.background):
        key = f"{_SECTION_KEY}[{index}]"
        issues = list(_check_flow_or_job(key, traffic))
        yield from issues
        if issues:
            continue
        if traffic.plan is None:
            yield from _check_flow(key, traffic, num_hosts)
            continue
        try:
            job_cluster = load_job(traffic.plan)
        except PlanError as error:
            first_issue = error.faults[0]
            problem = f"{_format_job_name(traffic)}: {first_issue.key}: {first_issue.problem}"
            yield PlanIssue(f"{key}.plan", problem, first_issue.hint)
            continue
        yield from _check_job_nodes(key, traffic, job_cluster.nodes, num_hosts, owner_by_node)
        job_gpus = job_cluster.gpus_per_node
        own_gpus = cluster.gpus_per_node
        if job_gpus != own_gpus:
            problem = f"that job has {job_gpus} GPUs per node, but this one has {own_gpus}"
            hint = "use the same number of GPUs per node in both plans"
            yield PlanIssue(f"{key}.plan", problem, hint)


def _format_job_name(traffic: BackgroundSection) -> str:
    return format_value(Path(str(traffic.plan)).name)


def _check_flow_or_job(key: str, traffic: BackgroundSection) -> Iterator[PlanIssue]:
    """Check that a background traffic entry is either a single flow or another job."""
    values = (traffic.from_, traffic.to, traffic.rate, traffic.size, traffic.period)
    flow_keys = [name for name, value in zip(_FLOW_KEYS, values, strict=True) if value is not None]
    if traffic.plan is not None:
        if flow_keys:
            problem = f"mixes the keys of a job (plan) and of a flow ({', '.join(flow_keys)})"
            yield PlanIssue(key, problem, _FLOW_OR_JOB_HINT)
    elif not flow_keys:
        yield PlanIssue(key, "describes neither a flow nor a job", _FLOW_OR_JOB_HINT)
    else:
        if traffic.first_node is not None:
            problem = "applies only to a background job, but plan is not set"
            yield PlanIssue(f"{key}.first_node", problem, _FLOW_OR_JOB_HINT)
        for name in ("from", "to"):
            if name not in flow_keys:
                yield PlanIssue(f"{key}.{name}", "is missing", f"add {name} = 0")
        yield from _check_flow_rate(key, flow_keys)


def _check_flow_rate(key: str, flow_keys: list[str]) -> Iterator[PlanIssue]:
    """Check that a flow has either a rate, or a size and a period."""
    periodic_keys = [name for name in _PERIODIC_FLOW_EXAMPLES if name in flow_keys]
    if "rate" in flow_keys and periodic_keys:
        problem = "cannot be combined with size or period"
        yield PlanIssue(f"{key}.rate", problem, "remove one of them")
    elif "rate" not in flow_keys and not periodic_keys:
        hint = 'add rate = "5 Gbit/s", or a size and a period'
        yield PlanIssue(key, "the flow has no rate", hint)
    elif "rate" not in flow_keys:
        for name, example in _PERIODIC_FLOW_EXAMPLES.items():
            if name not in periodic_keys:
                yield PlanIssue(f"{key}.{name}", "is missing", f'add {name} = "{example}"')


def _check_flow(key: str, traffic: BackgroundSection, num_hosts: int) -> Iterator[PlanIssue]:
    for name, node in (("from", traffic.from_), ("to", traffic.to)):
        if node is not None and node >= num_hosts:
            hint = f"the network has hosts 0 to {num_hosts - 1}"
            yield PlanIssue(f"{key}.{name}", f"there is no host {node}", hint)
    if traffic.from_ == traffic.to:
        problem = f"host {traffic.from_} is both the source and the destination"
        yield PlanIssue(f"{key}.to", problem, "choose a different host")
    if traffic.size and traffic.period and traffic.period < _MIN_PERIOD:
        rate = format_quantity(traffic.size / traffic.period, "B/s")
        problem = "a period below 10 us is equivalent to a continuous flow"
        yield PlanIssue(f"{key}.period", problem, f'replace size and period with rate = "{rate}"')


def _check_job_nodes(
    key: str,
    traffic: BackgroundSection,
    num_job_nodes: int,
    num_hosts: int,
    owner_by_node: dict[int, str],
) -> Iterator[PlanIssue]:
    """Check that a background job's nodes are free, and record them in `owner_by_node`."""
    first_node_key = f"{key}.first_node"
    key = f"{key}.plan"
    first_node = traffic.first_node
    job_nodes = range(first_node or 0, (first_node or 0) + num_job_nodes)
    if first_node is None:
        hint = _suggest_first_node(num_job_nodes, num_hosts, owner_by_node, "add ")
        yield PlanIssue(first_node_key, "is missing", hint)
    elif job_nodes.stop > num_hosts:
        problem = (
            f"the job needs {first_node} + {num_job_nodes} = {job_nodes.stop} hosts,"
            f" but the network has {num_hosts}"
        )
        yield PlanIssue(key, problem, _NO_FREE_NODES_HINT, related_keys=(first_node_key,))
    elif problem := _describe_overlap(job_nodes, owner_by_node):
        hint = _suggest_first_node(num_job_nodes, num_hosts, owner_by_node)
        yield PlanIssue(first_node_key, problem, hint, related_keys=(key, "cluster.nodes"))
    else:
        owner_by_node.update(dict.fromkeys(job_nodes, f"used by {_format_job_name(traffic)}"))


def _describe_overlap(job_nodes: range, owner_by_node: dict[int, str]) -> str:
    """Describe the nodes that are already in use and their owner, or return ""."""
    shared_nodes = [node for node in job_nodes if node in owner_by_node]
    if not shared_nodes:
        return ""
    owner = owner_by_node[shared_nodes[0]]
    last_node = max(node for node in shared_nodes if owner_by_node[node] == owner)
    if last_node == shared_nodes[0]:
        return f"node {last_node} is {owner}"
    return f"nodes {shared_nodes[0]}-{last_node} are {owner}"


def _suggest_first_node(
    num_job_nodes: int, num_hosts: int, owner_by_node: dict[int, str], verb: str = "try "
) -> str:
    """Return a hint that names the first `num_job_nodes` consecutive free nodes."""
    for first_node in range(num_hosts - num_job_nodes + 1):
        if not any(node in owner_by_node for node in range(first_node, first_node + num_job_nodes)):
            return f"{verb}first_node = {first_node}"
    return _NO_FREE_NODES_HINT
