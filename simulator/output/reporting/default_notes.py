"""Describe default settings that affect a prediction, and warn about unrealistic defaults."""

from __future__ import annotations

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import cluster_noun
from rehearsal.simulator.planning.hardware.domain_plan import merge_domains
from rehearsal.simulator.planning.hardware.nvlink_domains import (
    host_level_key,
    requested_nodes_per_domain,
)
from rehearsal.simulator.planning.libraries.plan_defaults import (
    check_library_support,
)
from rehearsal.simulator.planning.libraries.registry import resolve_library
from rehearsal.simulator.planning.network.sites import one_site
from rehearsal.simulator.planning.network.worker_layout import even_worker_layout, is_model_parallel
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.assumptions.plan_defaults import (
    describe_micro_batch_size,
    iter_automatic_choices,
    iter_default_hardware,
)
from rehearsal.simulator.prediction.assumptions.topology_parameters import (
    describe_topology_defaults,
)

_DOMAIN_KEY = "cluster.nvlink_domain"


def describe_automatic_defaults(*plans: Plan) -> list[str]:
    """Describe the automatic choices and default hardware of plans, without duplicates."""
    assumptions = [
        assumption
        for plan in plans
        for assumption in (*iter_automatic_choices(plan), *iter_default_hardware(plan))
    ]
    sizes = [each.value for each in assumptions if each.key == "batch.micro"]
    others = dict.fromkeys(each.description for each in assumptions if each.key != "batch.micro")
    size_range = [describe_micro_batch_size(min(sizes), max(sizes))] if sizes else []
    return [*size_range, *others, *describe_topology_defaults(*(plan.cluster for plan in plans))]


def list_launch_findings(plan: Plan) -> list[Finding]:
    """Remark on the settings that `training.library` runs only slowly, or with the user's code."""
    issues = check_library_support(plan)
    if not (issues and plan.training.library):
        return []
    failures = check_library_support(plan, is_extended=True)
    library = resolve_library(plan.training.library, plan.training.tool)
    slowdowns = {conflict.name: conflict.slowdown for conflict in library.support.conflicts}
    findings = []
    for issue in (issue for issue in issues if issue not in failures):
        if slowdown := slowdowns.get(issue.feature):
            text = f"under {issue.feature}, {slowdown}, as predicted here; {issue.hint}"
        else:
            text = (
                f"{library.name} has no option for {issue.feature}, so the prediction assumes that"
                " your training code provides it"
            )
        findings.append(Finding("warning", text, key=issue.key))
    return findings


def list_domain_findings(plan: Plan) -> list[Finding]:
    """Warn about NVLink domains that are ignored or that parallel groups straddle."""
    cluster = plan.cluster
    parallelism = plan.parallelism
    num_domain_nodes = requested_nodes_per_domain(cluster)
    domain_size = num_domain_nodes * cluster.gpus_per_node
    if num_domain_nodes == 1:
        return []
    if (key := plan.host_level_key) and not _uses_all_its_nvlink(plan, domain_size):
        hint = f"write each domain as one node (gpus_per_node = {domain_size})"
        text = f"NVLink between nodes is not modelled with {key}; to include it, {hint}"
        return [Finding("warning", text, key=key)]
    # The size of each group, and the number of consecutive ranks that it spans.
    group_spans = {
        "TP": (parallelism.tensor, parallelism.tensor),
        "CP": (parallelism.context, parallelism.tensor * parallelism.context),
        "EP": (parallelism.expert, parallelism.tensor * parallelism.ep_replicas),
    }
    return [
        Finding(
            "warning",
            f"some {name} groups straddle two NVLink domains of {domain_size} GPUs and use the"
            " network",
            key=_DOMAIN_KEY,
            overrides={_DOMAIN_KEY: domain_size // span * span},
            plan=plan,
        )
        for name, (group_size, span) in group_spans.items()
        if group_size > 1 and span < domain_size < cluster.num_devices and domain_size % span
    ]


def _uses_all_its_nvlink(plan: Plan, domain_size: int) -> bool:
    """Return whether a scheme's local steps use NVLink, and its exchanges too where they can."""
    cluster = plan.cluster
    sync = plan.synchronization
    if host_level_key(cluster) or one_site(cluster).has_graph:
        return False
    if not sync.spec.has_independent_workers:
        return sync.uses_servers and not is_model_parallel(plan.parallelism)
    workers = even_worker_layout(cluster, sync.workers or plan.parallelism.data)
    fills_domains = workers.devices_per_worker % domain_size == 0
    return sync.uses_servers or fills_domains or merge_domains(plan) is not None


def list_node_size_findings(plan: Plan) -> list[Finding]:
    """Warn if nodes default to a single accelerator, since the job then has the wrong size."""
    cluster = plan.cluster
    noun = cluster_noun(plan.cluster)
    is_stated = cluster.topology_file is not None or plan.is_written("cluster.gpus_per_node")
    if cluster.nodes == 1 or is_stated or noun == "CPU":
        return []
    key = "cluster.gpus_per_node"
    text = f"{key} is not set, so each of the {cluster.nodes:,} nodes has only 1 {noun}"
    return [Finding("warning", text, key=key)]
