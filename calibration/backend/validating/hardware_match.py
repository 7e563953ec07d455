"""Tell whether a real run had the plan's devices and nodes. If not, its times test nothing.

Each rank is compared with its own node's device. Replayed kernels (`--compute timed`) count as that
device, and emulated or shrunk nodes as the plan's nodes. CPU models are not told apart. With any
other difference, each `error` of the JSON is null, and `calibrate --from-run` repeats the
differences.
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.calibration.backend.async_training.worker_plans import threads_as_processes
from rehearsal.calibration.backend.parameter_servers.process_layout import build_process_layout
from rehearsal.calibration.backend.plan_support.plan_key_support import list_hardware_values
from rehearsal.calibration.host_resources import CPU_THREAD_PREFIX
from rehearsal.simulator.analyses.traces.device_match import describe_other_device
from rehearsal.simulator.analyses.traces.traced_step import TracedDevice
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.hardware.node_devices import build_device, node_device_names
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.topologies.hardware import Device

_MAX_NAMED_NODES = 4
_CHECKED_KEYS = ("cluster.device", "cluster.groups")  # by `compare_hardware`
_NETWORK_KEYS = ("cluster.network.", "cluster.sites", "cluster.background", "synchronization.")


def compare_device(name: str, planned: Device) -> list[str]:
    """Return how a rank's device differs from the plan's. An empty name matches any."""
    if not name or name == planned.name:
        return []
    if not name.startswith(CPU_THREAD_PREFIX):
        difference = describe_other_device(TracedDevice(is_gpu=True, name=name), planned)
        return [f"ran on {difference}"] if difference else []
    if not planned.is_cpu:
        return [f"ran on CPUs, but the plan has {planned.name}"]
    if planned.num_units > 1:
        cores = f"{planned.num_units} cores of {planned.name}"
        return [f"ran on one CPU thread per rank, but the plan has {cores}"]
    return []


def compare_nodes(num_nodes: int | None, num_planned: int) -> list[str]:
    """Return how a run's node count differs from the plan's. None matches any."""
    if num_nodes is None or num_nodes == num_planned:
        return []
    return [f"ran on {pluralize(num_nodes, 'node')}, but the plan has {num_planned}"]


def compare_sharing(ranks_per_gpu: int) -> list[str]:
    """Return how a run differs from any plan if its ranks took turns on a GPU."""
    return [f"ran on shared GPUs, with {ranks_per_gpu} ranks on one"] if ranks_per_gpu > 1 else []


def compare_hardware(
    plan: ResolvedPlan,
    device_names: str | Sequence[str],
    num_nodes: int | None,
    ranks_per_gpu: int = 1,
) -> list[str]:
    """Return how the devices and the nodes of a training run differ from the plan's.

    Args:
        device_names: The device of each worker rank, or one name for all of them.
    """
    cluster = threads_as_processes(plan).cluster
    if isinstance(device_names, str):
        device_names = [device_names] * cluster.num_devices
    differences = _compare_rank_devices(device_names, cluster)
    has_slowdowns = any(straggler.slowdown != 1 for straggler in cluster.stragglers)
    if has_slowdowns and num_nodes is None and any(device_names):
        differences.append("ran on equally fast nodes, but the plan slows some down")
    num_planned = plan.source.cluster.nodes
    if plan.synchronization.dedicated_servers:
        num_planned += build_process_layout(plan).num_servers
    return differences + compare_nodes(num_nodes, num_planned) + compare_sharing(ranks_per_gpu)


def find_described_difference(plans: Sequence[Plan], *, is_timed: bool) -> str | None:
    """Return a key with which plans describe different hardware, although no run can tell.

    Args:
        is_timed: Whether the ranks sleep for their kernels, and so follow all but the network.
    """
    descriptions = [list_hardware_values(plan) for plan in plans]
    for key in descriptions[0]:
        is_followed = is_timed and not key.startswith(_NETWORK_KEYS)
        if key in _CHECKED_KEYS or is_followed or not any(plan.is_written(key) for plan in plans):
            continue
        if len({repr(values[key]) for values in descriptions if key in values}) > 1:
            return key
    return None


def _compare_rank_devices(device_names: Sequence[str], cluster: ClusterSection) -> list[str]:
    """Return each difference from a node's device once, with its nodes unless all have it."""
    nodes_by_names: dict[tuple[str, str], list[int]] = {}
    for node, planned_name in enumerate(node_device_names(cluster)):
        first_rank = node * cluster.gpus_per_node
        node_names = device_names[first_rank : first_rank + cluster.gpus_per_node]
        for name in dict.fromkeys(node_names):
            nodes_by_names.setdefault((name, planned_name), []).append(node)
    differences = []
    for (name, planned_name), nodes in nodes_by_names.items():
        place = "" if len(nodes) == cluster.nodes else f" on {_name_nodes(nodes)}"
        planned = build_device(cluster, planned_name)
        differences += [difference + place for difference in compare_device(name, planned)]
    return differences


def _name_nodes(nodes: Sequence[int]) -> str:
    """Name a few nodes by their indices, and count the others.

    >>> _name_nodes([2]), _name_nodes([2, 3]), _name_nodes(range(8))
    ('node 2', 'nodes 2, 3', 'nodes 0, 1, 2, 3 and 4 more')
    """
    named = ", ".join(map(str, nodes[:_MAX_NAMED_NODES]))
    if len(nodes) > _MAX_NAMED_NODES:
        named += f" and {len(nodes) - _MAX_NAMED_NODES} more"
    return f"node {named}" if len(nodes) == 1 else f"nodes {named}"


def list_hardware_findings(name: str, differences: Sequence[str]) -> list[Finding]:
    """Return the verdict with which a report begins; nothing if the hardware was the plan's."""
    text = f"times are not compared, because {name} did not run on its own hardware"
    return [Finding("verdict", text, details=tuple(differences))] if differences else []
