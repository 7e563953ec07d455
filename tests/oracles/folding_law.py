"""The law that folding changes no prediction, and its exceptions, each marked "Exception:"."""

from dataclasses import replace

from rehearsal import simulate
from tests.oracles.plan_case import RTOL, SHARED_NICS_RTOL, differ, waits_for_nics

FOLDED_OVERLAP_RTOL, FOLDED_ROUTES_RTOL, FOLDED_PLACEMENT_RTOL = 0.02, 0.01, 0.1


def folding_equals_full(case):
    """Check that the default prediction equals simulating every rank and micro-batch."""
    folded = case.result
    if folded.run is not None:
        return  # `is_folded` does not reach the steps that a run is built from
    full = simulate(case.loaded, is_folded=False)
    if differ(folded.memory_peak_bytes, full.memory_peak_bytes):
        yield "the peak memory is another with is_folded=False"
    difference = abs(folded.step_time_s - full.step_time_s)
    if difference <= RTOL * case.time:
        return
    ratio = folded.step_time_s / full.step_time_s
    if exception := _explain_folded_contention(case, folded, full):
        case.exceptions[exception] = ratio
        return
    has_site_latency = case.plan.get("cluster.sites.latency", "0 s") != "0 s"
    is_stepwise = has_trees_across_sites(case)
    if is_stepwise and difference <= max_lockstep_delay(folded, full, "all-reduce") * (1 + RTOL):
        # Exception: a collective across sites is one flow, with its bytes spread over its latencies
        # too. Separate groups then miss each other, although they send in the same few rounds.
        case.exceptions["folded_site_rounds"] = ratio
        return
    if has_site_latency and ratio > 1 and _straddles_nodes(case):
        # Exception: groups within a site finish while the others wait for the latency, whereas in
        # lockstep they share the NICs. That doubles transfers; the law holds without the latency.
        without_latency = case.with_overrides({"cluster.sites.latency": "0 s"})
        if difference <= without_latency.result.breakdown.exposed_communication_s / 2:
            case.exceptions["folded_site_latency"] = ratio
            yield from folding_equals_full(without_latency)
            return
    if _pushes_tensor_shards(case) and difference <= _max_push_skew(case, full):
        case.exceptions["folded_pushes"] = ratio
        return
    overlap_limit = max(FOLDED_OVERLAP_RTOL * case.time, _max_misplaced_slowdown(full))
    if difference <= overlap_limit:
        # Exception: overlapped messages slow kernels, and a folded pass knows its compute fraction
        # but not the positions. Without that slowdown it is exact.
        case.exceptions["folded_overlap"] = ratio
        profile = replace(folded.job.profile, overlap_slowdown=0.0)
        folded = simulate(case.loaded, profile=profile)
        full = simulate(case.loaded, profile=profile, is_folded=False)
    times = folded.step_time_s, full.step_time_s
    if not differ(*times):
        return
    routes_limit = FOLDED_ROUTES_RTOL * max(times)
    if case.settings.cluster.node is not None:
        # GPUs have different paths to the NICs, and in lockstep each send takes the longest time.
        routes_limit = max(routes_limit, max_lockstep_delay(folded, full, "send"))
    if abs(times[0] - times[1]) <= _max_scalar_delay(case):
        # Exception: the rounds of a scalar all-reduce take a few bytes' time from different
        # replicas' messages. Folded into one flow, those messages wait for each of them.
        case.exceptions["folded_scalars"] = times[0] / times[1]
    elif _has_unequal_routes(case) and abs(times[0] - times[1]) <= routes_limit:
        # Exception: where the routes of replicas differ, their messages end at
        # different times, and folding keeps all replicas in lockstep.
        case.exceptions["folded_routes"] = times[0] / times[1]
    elif exception := _explain_folded_contention(case, folded, full) or _explain_by_flows(case):
        # Messages may contend only once the slowdown is removed.
        case.exceptions[exception] = times[0] / times[1]
    else:
        yield f"{folded.step_time_s:.9g} s, but {full.step_time_s:.9g} s unfolded"


def has_trees_across_sites(case):
    has_site_latency = case.plan.get("cluster.sites.latency", "0 s") != "0 s"
    algorithms = {row["algorithm"] for row in case.json["messages"]}
    return has_site_latency and not algorithms.isdisjoint({"tree", "double-binary-tree"})


def _explain_folded_contention(case, folded, full):
    """Return the reason for which folded messages meet others at the wrong time, if any."""
    error = abs(folded.step_time_s / full.step_time_s - 1)
    if error <= FOLDED_PLACEMENT_RTOL and _straddles_nodes(case):
        # Exception: folding keeps a class of replicas in lockstep. If they straddle nodes
        # differently, their messages meet on the links at different times.
        return "folded_placement"
    is_blocking = folded.routed and case.plan.get("training.launch_blocking")
    if is_blocking and 0 < folded.step_time_s - full.step_time_s <= folded.breakdown.host_s:
        # Exception: a blocking host waits for a message's time on idle links. Folded, that time
        # covers all groups. Unfolded, the groups delay each other, and the host launches meanwhile.
        return "blocking_host_runs_ahead"
    # Exception: a folded pass knows which share of its time it needs the NICs, but not when.
    is_shared = error <= SHARED_NICS_RTOL and (waits_for_nics(folded) or waits_for_nics(full))
    return is_shared and "folded_nics"


def _max_push_skew(case, full):
    """Return how much the step can change if TP ranks do not push and pull in lockstep.

    Exception: a TP rank that is near a server ends its push first, and its pull then shares links
    with the pushes of the others. It can delay them by no more than the pulls take on idle links.
    """
    pull_time = sum(row["alone_s"] for row in full.to_json()["messages"] if row["op"] == "pull")
    is_delayed = full.step_time_s > case.time
    return max(FOLDED_PLACEMENT_RTOL * case.time, pull_time if is_delayed else 0.0)


def _explain_by_flows(case):
    """Return the exception of merged rounds, if the law holds with every message simulated.

    Exception: unfolded, each group's collective across sites is one flow on all its links at once,
    so groups miss each other although they send in the same rounds.
    """
    if not case.result.routed:
        return None
    expanded = simulate(case.loaded, is_folded=False, is_expanded=True)
    tolerance = FOLDED_PLACEMENT_RTOL if _straddles_nodes(case) else RTOL
    return not differ(case.time, expanded.step_time_s, tolerance) and "unfolded_flows"


def max_lockstep_delay(folded, full, op):
    """Return what folding adds to a longer step by timing all groups' messages of `op` as one."""
    folded_time, full_time = (
        sum(row["alone_s"] for row in result.to_json()["messages"] if row["op"] == op)
        for result in (folded, full)
    )
    is_longer = folded.step_time_s > full.step_time_s
    return is_longer * folded.plan.parallelism.pipeline * (folded_time - full_time)


def _max_scalar_delay(case):
    """Return the time of all ranks' scalars on a routed network, at the slowest message's rate."""
    rows = case.json["messages"] if case.result.routed else ()
    scalar_bytes = sum(
        2 * row["ranks"] * row["count"] * row["bytes"] for row in rows if row["bytes"] <= 8
    )
    times_per_byte = (
        row["alone_s"] / (row["count"] * row["bytes"]) for row in rows if row["bytes"] > 1e5
    )
    return scalar_bytes * max(times_per_byte, default=0.0)


def _max_misplaced_slowdown(result):
    """Return the slowdown at stake if overlapped messages meet a pass's kernels or its waits.

    The launch gaps of a folded pass also absorb the slowdown of kernels that run after them.
    """
    breakdown, slowdown = result.breakdown, result.job.profile.overlap_slowdown
    uncertain_time = slowdown * min(breakdown.compute_s, breakdown.exposed_communication_s)
    return min(uncertain_time + breakdown.host_s, slowdown * breakdown.compute_s)


def _has_unequal_routes(case):
    """Whether the topology is irregular, or some ranks are nearer to a server or share NVLink."""
    topology = case.plan.get("cluster.network.topology")
    has_servers = case.settings.synchronization.scheme == "parameter-server"
    has_servers |= case.settings.synchronization.algorithm == "parameter-server"
    is_irregular = topology in {"wheel", "random"} or case.settings.cluster.node is not None
    is_irregular |= case.plan.get("cluster.network.multipath") == "hashed"
    is_irregular |= case.plan.get("cluster.sites.count", 1) > 1
    has_domains = case.plan.get("cluster.nvlink_domain", 0) > case.plan["cluster.gpus_per_node"]
    return is_irregular or ((has_servers or has_domains) and topology is not None)


def _pushes_tensor_shards(case):
    """Whether TP ranks push to parameter servers over a routed network."""
    has_servers = case.settings.synchronization.scheme == "parameter-server"
    return has_servers and case.settings.parallelism.tensor > 1 and case.result.routed is not None


def _straddles_nodes(case):
    """Return whether groups of adjacent ranks cross nodes or sites on a routed network."""
    parallelism, gpus_per_node = case.settings.parallelism, case.plan["cluster.gpus_per_node"]
    inner_size = (
        parallelism.pipeline if parallelism.order == "tensor-pipeline-data" else parallelism.context
    )
    if "cluster.sites.nodes" in case.plan:
        return True  # sites of unequal size divide some groups, but not others
    is_routed = case.result.routed is not None
    stage_size = parallelism.tensor * parallelism.context * parallelism.data
    gpus_per_site = case.settings.world_size // case.plan.get("cluster.sites.count", 1)
    return is_routed and any(
        block_size % num_gpus and num_gpus % block_size
        for block_size in (parallelism.tensor, parallelism.tensor * inner_size, stage_size)
        for num_gpus in (gpus_per_node, gpus_per_site)
    )
