"""The facts about a plan on which the rows of the table depend, apart from its keys."""

from __future__ import annotations

from math import inf

from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.hardware.pcie_hosts import PCIE_KINDS
from rehearsal.simulator.planning.network.typical_random_graph import has_open_hash
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.context_expert_parallelism import num_experts
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.specs.expert_shard import assumes_real_router
from rehearsal.simulator.planning.specs.outer_step import get_outer_step_spec
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    get_calibration_record,
    list_measurements,
)
from rehearsal.simulator.prediction.intervals.measured_links import find_closest_measurement
from rehearsal.simulator.prediction.intervals.shared_fabric import may_share_fabric
from rehearsal.simulator.prediction.intervals.table import Facts
from rehearsal.simulator.prediction.intervals.workload_categories import (
    has_long_context,
    has_measured_compute_time,
    is_fine_tuning,
    is_pre_2016,
)
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.profiles.kernel_rates.references import with_architecture
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import default_host_fit
from rehearsal.simulator.timing.assumed_rates import has_assumed_rate
from rehearsal.simulator.timing.plan_profile import has_measured_gemms
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster, Device


def describe_links(
    section: ClusterSection, cluster: Cluster, profile: Profile
) -> dict[str, object]:
    """Return the facts about the links of a training plan or of a collective."""
    return {
        "node_link": _classify_node_link(cluster),
        "is_node_link_measured": _is_node_link_measured(cluster, profile),
        "network": _classify_network(cluster),
        "is_network_measured": _is_network_measured(cluster, profile),
        "link": cluster.network.name if cluster.num_nodes > 1 else "",
        "has_nccl_rate": has_assumed_rate(cluster, profile),
        "may_share_fabric": not section.has_graph and may_share_fabric(section, cluster, profile),
        "has_open_hash": has_open_hash(section),
    }


def describe_training(result: Prediction) -> Facts:
    """Return the facts about the plan of a predicted training step."""
    plan = get_resolved_plan(result)
    job = result.job  # one worker's step in a relaxed scheme
    source = plan.source
    model = plan.built_model
    devices = [device for device, _ in count_nodes_by_device(plan.cluster)]
    derived = {
        "trains": True,
        "gpu": sorted({with_architecture(each).architecture or each.name for each in devices}),
        "is_well_known_gpu": all(map(_is_well_known, devices)),
        "is_cpu": plan.built_cluster.device.is_cpu,
        "is_pre_2016": any(map(is_pre_2016, devices)),
        "has_measured_step": has_measured_compute_time(plan),
        "is_language_model": model.attention != "none" and not model.is_captured,
        "is_fine_tuning": is_fine_tuning(source),
        "has_long_context": has_long_context(model),
        "has_experts": num_experts(model) > 0,
        "has_open_router": assumes_real_router(source),
        "has_rollout": source.rollout is not None,
        "has_guessed_lengths": _has_guessed_lengths(plan),
        "offloads": _offloads(plan),
        "is_host_measured": plan.profile.host != default_host_fit(),
        "has_several_gpus": plan.cluster.num_devices > 1,
        "has_other_scheme": _has_other_scheme(plan),
        "has_stated_error": plan.profile.error is not None,
        "has_runs": bool(list_measurements(plan)),
        "kernels": _describe_kernels(job),
        "step_time": f"{result.step_time_s:.3g}",
        "links": _describe_rates(plan),
        "layout": _describe_layout(job),
    }
    return Facts(source, describe_links(plan.cluster, plan.built_cluster, plan.profile) | derived)


def _is_well_known(device: Device) -> bool:
    return has_measured_gemms(device) and not with_architecture(device).is_other_vendor


def _has_other_scheme(plan: ResolvedPlan) -> bool:
    """Return whether replicas exchange anything but a plain all-reduce of their gradients."""
    sync = plan.synchronization
    is_compressed = bool(sync.compression) and plan.parallelism.num_replicas > 1
    return is_compressed or (sync.scheme != "all-reduce" and plan.world_size > 1)


def _classify_node_link(cluster: Cluster) -> str:
    if cluster.gpus_per_node == 1:
        return ""
    is_pcie = cluster.fabric.kind in PCIE_KINDS and not cluster.device.is_cpu
    return "pcie" if is_pcie else cluster.fabric.kind or "other"


def _is_node_link_measured(cluster: Cluster, profile: Profile) -> bool:
    name = cluster.fabric.name
    # A built-in fit of PCIe is of the host of the profile's runs. One of NVLink is of any host.
    is_fitted = name in profile.links and cluster.fabric.kind in PCIE_KINDS
    return is_fitted or f"links.{name}" in profile.stated


def _classify_network(cluster: Cluster) -> str:
    if cluster.num_nodes == 1:
        return ""
    if cluster.network.kind in RDMA_KINDS:
        return "rdma"
    return "tcp" if cluster.network.uses_sockets else "other"


def _is_network_measured(cluster: Cluster, profile: Profile) -> bool:
    link = cluster.network
    if link.bus_bandwidth:
        return True
    if find_closest_measurement(cluster, profile):  # `narrow_network` says how much it has shown
        return False
    if link.uses_sockets:
        has_limit = profile.tcp_collective_rate < inf or link.socket_rate == inf
        return has_limit or link.name in profile.links
    return f"links.{link.name}" in profile.stated


def has_open_tcp_host(cluster: Cluster, profile: Profile) -> bool:
    """Return whether nodes talk over TCP at the rate of a typical host."""
    if _classify_network(cluster) != "tcp" or _is_network_measured(cluster, profile):
        return False
    measurement = find_closest_measurement(cluster, profile)
    if measurement and measurement.time_range == (1.0, 1.0):
        return False
    calibration = get_calibration_record(profile, cluster.device)
    return profile.tcp_slowdown == 1 and not (calibration and "site.tcp" in calibration.spreads)


def _has_guessed_lengths(plan: ResolvedPlan) -> bool:
    guesses = plan.source.imported.guesses if plan.source.imported else ()
    return any(guess.key == "rollout.response_length" for guess in guesses)


def _offloads(plan: ResolvedPlan) -> bool:
    """Return whether any part of a step may wait for the host's memory or its optimizer."""
    if plan.training.offloads or plan.source.rollout:
        return True
    has_outer_step = plan.synchronization.all_reduces_parameters
    return has_outer_step and get_outer_step_spec(plan.source).reduces_on_host


def _describe_kernels(job: ScheduledPlan) -> str:
    """Return a text that changes with a layer's kernels or their shapes: their total time.

    It omits the weight gradients, since only a lone GPU does not copy or accumulate them.
    """
    cost_model = job.cost_model
    time = 0.0
    layer_passes = job.stages[len(job.stages) // 2].layer_passes
    for passes, _ in sorted(layer_passes, key=lambda pair: pair[1])[-1:]:
        time += cost_model.items_timing(passes.forward, "forward").compute_time
        time += cost_model.items_timing(passes.backward_input, "backward").compute_time
    return f"{time / cost_model.time_scale:.5g}"


def _describe_rates(plan: ResolvedPlan) -> tuple[object, ...]:
    """Return the nominal rates and latencies of the links between nodes, sites and workers."""
    cluster = plan.built_cluster
    link = cluster.network
    sites = plan.cluster.sites
    sync = plan.synchronization
    long_links = (sites.bandwidth, sites.latency) if sites else (sync.bandwidth, sync.latency)
    return link.name, link.bandwidth, link.latency, cluster.nics_per_node, *long_links


def _describe_layout(job: ScheduledPlan) -> tuple[object, ...]:
    """Return how a job is split, without the sizes that grow with its cluster."""
    parallelism = job.resolved.parallelism
    sizes = (parallelism.tensor, parallelism.pipeline, parallelism.context, parallelism.expert)
    schedule = parallelism.schedule if parallelism.pipeline > 1 else ""
    is_hybrid = parallelism.zero > 0 and parallelism.shard < parallelism.num_replicas
    return *sizes, schedule, parallelism.zero, is_hybrid
