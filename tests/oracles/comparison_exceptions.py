"""The reasons for which better hardware may be slower, each marked "Exception:".

No exception is a tolerance on the step alone. Either it limits how much slower one message may be
on idle links, or it applies only if no message is slower, or the law must hold once its cause is
removed from both plans.
"""

from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import NamedTuple

from rehearsal import PlanError, simulate
from tests.oracles import transfer_bounds
from tests.oracles.data_sheets import FABRICS, NIC_LATENCIES
from tests.oracles.fitted_profiles import (
    PROFILE_KEY,
    covers_both_links,
    find_profile_kind,
    uses_tcp,
)
from tests.oracles.fixed_layout import on_other_hardware
from tests.oracles.network_bounds import runs_nccl
from tests.oracles.physical_laws import max_convoy_time
from tests.oracles.plan_case import RTOL, SAMPLING_RTOL, waits_for_nics
from tests.oracles.simulator_access import is_collective

LINK, NICS = "cluster.network.link", "cluster.network.nics_per_node"
PROXY_STEP_TIME, FITTED_LATENCY_ERROR = 3e-6, 0.1e-6  # seconds
MEASURED_KERNELS_RTOL, H200_KERNELS_RTOL = 0.02, 0.06
MAX_CHAIN_FILL = 0.2  # of the message's time
WEIGHT_SYNC = "weight sync"
ALGORITHM_TABLES = ("synchronization", "collective")
RL_UPDATE_SLOWDOWN = 1.4  # `software.rl_update`


def find_exception(worse, better):
    """Return the name of the exception that explains why better hardware is slower, or None."""
    for explain in (
        _explain_by_allowances,
        _explain_on_other_nodes,
        _explain_by_removing_cause,
        _explain_by_overlap,
        _explain_by_merged_rounds,
    ):
        with suppress(PlanError):  # a plan that cannot be predicted explains nothing
            if name := explain(worse, better):
                return name
    return None


def _explain_by_removing_cause(worse, better):
    """Remove one cause after another, and return the exception of the one that restores the law."""
    for name, keys in _iter_causes(worse, better):
        worse, better = worse.with_overrides(keys), better.with_overrides(keys)
        if better.time <= worse.time * (1 + RTOL) or _explain_by_allowances(worse, better):
            return name
    return None


def _iter_causes(worse, better):
    """Yield each exception that applies to two plans, and the keys that remove its cause."""
    if _platform_keys(worse) != (platform := _platform_keys(better)):
        # Exception: a GPU comes with its usual node, whose links may have a higher latency, and
        # with a profile of that node's host CPU and software. On the same node, the law holds.
        # A topology file counts the links of one generation, so both plans go without it.
        yield "other_platform", platform | {"cluster.topology_file": None}
    if worse.plan.get("cluster.peer_to_peer") is False and _differ_in(
        "cluster.device", worse, better
    ):
        # Exception: the rate through host memory is fitted to logs of PCIe cards, and is a default
        # on NVLink boards, which no log covers. With P2P in both plans, the law holds.
        yield "host_memory_rate", {"cluster.peer_to_peer": None}
    if _differ_in(LINK, worse, better) and not covers_both_links(worse.plan, better.plan):
        # Exception: the measured link is as slow as its measurement, and the other is a typical
        # site's. Without the profile, the law holds.
        yield "measured_link", {PROFILE_KEY: None}
    if _only_second_has_ring_slots(worse, better):
        # Exception: over RDMA, each step of NCCL's ring waits for an acknowledgement from the next
        # site, whereas TCP frees its slot at once. Without that latency, the law holds.
        yield "ring_slots", {"cluster.sites.latency": "0 s"}
    if _is_only_first_routed(worse, better):
        # Exception: the non-blocking model assumes that messages which may share a NIC always do
        # (see `star_equals_switch`). With both plans on a star, the law holds.
        yield "assumed_contention", {"cluster.network.topology": "star"}
    if _has_unnamed_protocol(better):
        # Exception: as for NCCL's tuner below. With a ring for both plans, the law holds.
        yield "nccl_tuner", {"synchronization.algorithm": "ring"}
    if _assigns_other_portions(worse, better):
        # Exception: Sandblaster gives a portion to any free replica. One that now pulls in time to
        # take one may push it over a slower path. With a portion for each replica, the law holds.
        keys = {"synchronization.scheme": "stale-synchronous", "synchronization.bound": 0}
        yield "greedy_portions", keys


def _only_second_has_ring_slots(first, second):
    is_across_sites = "cluster.sites.latency" in first.plan and runs_nccl(first.plan)
    return is_across_sites and uses_tcp(first.plan) and not uses_tcp(second.plan)


def _explain_by_overlap(worse, better):
    """Return the exception of a described node, if the law holds without slowed kernels."""
    if not _is_only_first_described(worse, better) or is_collective(worse.plan):
        return None
    if better.time - worse.time > better.json["kernels_slowed_s"]:
        return None
    # Exception: as in `folding_equals_full`. On a described node, the messages of layers are ops of
    # their own. Otherwise a pass knows the fraction of its kernels, but not their positions.
    profile = replace(better.result.job.profile, overlap_slowdown=0.0)
    old, new = (simulate(case.loaded, profile=profile).step_time_s for case in (worse, better))
    return new <= old * (1 + RTOL) and "folded_overlap"


def _explain_by_merged_rounds(worse, better):
    """Return the exception of a few latencies, if the law holds with every message simulated."""
    if is_collective(worse.plan) or not (worse.result.routed and better.result.routed):
        return None
    num_rounds = 2 * max((row["ranks"] for row in worse.json["messages"]), default=0)
    if better.time - worse.time > num_rounds * transfer_bounds.MAX_STEP_LATENCY:
        return None
    # Exception: equal rounds of a collective are one flow, which waits for all their latencies
    # before it sends. A message that ends during the first round has the link to itself too long.
    old, new = (simulate(case.loaded, is_expanded=True).step_time_s for case in (worse, better))
    return new <= old * (1 + RTOL) and "merged_rounds"


def _is_only_first_described(first, second):
    keys = {"cluster.topology_file", "cluster.node.topology"}
    return bool(keys & first.plan.keys()) and not keys & second.plan.keys()


def _explain_on_other_nodes(worse, better):
    """Return the exception of the nodes with another GPU, if they set the pace of the step."""
    (straggler,) = worse.plan.get("cluster.stragglers", [{}])
    if "device" not in straggler or _differ_in("cluster.device", worse, better):
        return None
    keys = dict.fromkeys(("cluster.stragglers", "cluster.topology_file"))
    uniform = [
        on_other_hardware(case, keys | {"cluster.device": straggler["device"]})
        for case in (worse, better)
    ]
    is_as_large = uniform[1].time - uniform[0].time >= (better.time - worse.time) * (1 - 1e-3)
    return is_as_large and _explain_by_allowances(*uniform)


def _has_unnamed_protocol(case):
    """Whether NCCL selects the protocol of an average, which the report does not name."""
    rows = case.json.get("messages", ())
    is_unnamed = any(row["op"] == "all-reduce" and not row["protocol"] for row in rows)
    return is_unnamed and _is_auto(case) and "sites" not in case.json


def _is_auto(case):
    names = {case.plan.get(f"{table}.algorithm", "auto") for table in ALGORITHM_TABLES}
    return names <= {"auto", "library-fastest", "fastest"}


def _is_fastest_across_sites(case, kind, row):
    """Whether `auto` selects a collective's algorithm by its time between the sites."""
    if not _is_auto(case) or not any(key.startswith("cluster.sites.") for key in case.plan):
        return False
    if is_collective(case.plan) or not row["protocol"]:  # a benchmark, or an average of workers
        return kind.name != WEIGHT_SYNC
    crossing = case.json.get("sites", {}).get("messages", ())
    return any((each["op"], each["axis"]) == (row["op"], kind.axis) for each in crossing)


def _assigns_other_portions(worse, better):
    """Whether Sandblaster's replicas compute other shares of the batch in the two plans."""
    if worse.plan.get("synchronization.scheme") != "sandblaster":
        return False
    rates = (case.json["run"]["by_worker"]["steps_per_s"] for case in (worse, better))
    old, new = ([round(rate / sum(each), 2) for rate in each] for each in rates)
    return old != new


def _is_only_first_routed(first, second):
    is_routed = ["network" in case.json for case in (first, second)]
    return is_routed == [True, False] and first.plan["cluster.nodes"] > 1


def _explain_by_allowances(worse, better):
    """Return the exception that adds most time, if all together cover the difference."""
    allowances = _message_allowances(worse, better)
    if allowances is None:
        return None
    # From here on, no message is slower on idle links without a reason.
    if not is_collective(worse.plan):
        allowances |= _step_allowances(worse, better)
    if better.time - worse.time > sum(allowances.values()) + RTOL * worse.time:
        return None
    return max(allowances, key=allowances.get)


def _platform_keys(case):
    report = case.json.get("provenance", case.json)
    fabric = case.plan.get("cluster.fabric", FABRICS.get(case.plan["cluster.device"]))
    return {"cluster.profile": report["profile"], "cluster.fabric": fabric}


def _differ_in(key, worse, better):
    return worse.plan[key] != better.plan[key]


def _message_allowances(worse, better):
    """Return the time that slower messages add, by exception; None if one has no reason."""
    before, after = (_rows_by_message(case) for case in (worse, better))
    # The critical path of a pipeline has the messages of all stages, not those of the mean GPU.
    num_stages = worse.plan.get("parallelism.pipeline", 1)
    allowances = Counter()
    for kind in before.keys() & after.keys():
        old_time, new_time = (_mean_time(rows[kind]) for rows in (before, after))
        if new_time <= old_time * (1 + RTOL):
            continue
        limits = _iter_message_limits(worse, better, kind, (before[kind], after[kind]))
        name = next((name for name, limit in limits if new_time - old_time <= limit), None)
        if name is None:
            return None
        count = sum(row["count"] for row in after[kind])
        allowances[name] += (new_time - old_time) * count * num_stages * _repeats(better, kind)
    return dict(allowances)


def _repeats(case, kind):
    """Return how often a message's time counts: the rows of an RL step describe one update."""
    if is_collective(case.plan) or not case.result.rollout or kind.name == WEIGHT_SYNC:
        return 1
    trainer = case.json["rollout"]["trainer"]
    # The forward pass that scores a model has at most the messages of its update.
    num_passes = len(trainer["update_s"]) * RL_UPDATE_SLOWDOWN + sum(
        map(bool, trainer["logprob_s"].values())
    )
    return trainer["updates"] * num_passes


def _iter_message_limits(worse, better, kind, rows):
    """Yield each exception that applies to a message, and the most time that it may add."""
    old_choices, new_choices = map(_nccl_choices, rows)
    old_time, algorithm = _mean_time(rows[0]), rows[1][0]["algorithm"]
    has_other_gpu = _differ_in("cluster.device", worse, better)
    if old_choices != new_choices and not _is_fastest_across_sites(better, kind, rows[1][0]):
        # Exception: NCCL selects algorithm and protocol from its own estimates, which know neither
        # what TCP or a shared PCIe host achieves, nor a topology's links. Better hardware can thus
        # tip it to a worse choice.
        yield "nccl_tuner", inf
    if has_other_gpu or _differ_in(NICS, worse, better):
        # Exception: in each step the host posts a message per channel. More NICs have more
        # channels, and NCCL takes longer on the AMD hosts of some GPUs.
        yield "proxy_overhead", PROXY_STEP_TIME * 2 * kind.ranks
    if _differ_in(LINK, worse, better):
        # Exception: each link's latencies are fitted on their own, to about this precision.
        yield "fitted_latency", FITTED_LATENCY_ERROR
    links = [case.plan.get(LINK) for case in (worse, better)]
    if "cluster.network.latency" in worse.plan and NIC_LATENCIES.keys() >= set(links):
        # Exception: a stated latency includes the NIC's, and only the rest is added to the measured
        # times. With a quicker NIC, the same latency thus stands for a longer path.
        yield "stated_latency", (NIC_LATENCIES[links[0]] - NIC_LATENCIES[links[1]]) * 2 * kind.ranks
    has_nvls_tree = "nvls-tree" in {rows[0][0]["algorithm"], algorithm}
    if has_other_gpu and "b200" in better.plan["cluster.device"] and has_nvls_tree:
        # Exception: by NCCL's tuning, an NVLS tree loses bandwidth at medium sizes on Blackwell,
        # as other trees do, but not on Hopper. The next fastest algorithm may then replace it.
        yield "blackwell_nvls_tree", old_time * (1 / transfer_bounds.MIN_TREE_CORRECTION - 1)
    has_fixed_rate = transfer_bounds.stated_bandwidths(worse.plan) or find_profile_kind(worse.plan)
    if algorithm == "chain" and has_fixed_rate:
        # Exception: faster or more NICs get more channels, each with a chunk in flight. If their
        # rate is stated or measured, the larger chunks take longer to fill the chain.
        chunk_fraction = min(transfer_bounds.MAX_CHUNK_BYTES / kind.bytes, 1)
        yield "chain_fill", old_time * min((kind.ranks - 1) * chunk_fraction, MAX_CHAIN_FILL)
    if rows[1][0].get("op") in {"push", "pull"} and better.result.run:
        # Exception: the row is a mean over the sampled steps of near and distant workers.
        yield "sampling", SAMPLING_RTOL * old_time


def _step_allowances(worse, better):
    """Return the time that a step may lose without any slower message, by exception."""
    allowances = {"convoys": max_convoy_time(better, worse)}
    if worse.result.run or worse.plan.get("rollout.max_staleness"):
        # Exception: workers or generators that run ahead have no common step; see `SAMPLING_RTOL`.
        allowances["sampling"] = SAMPLING_RTOL * worse.time
    if _differ_in("cluster.device", worse, better):
        # Exception: kernel rates are measured on each GPU. Small kernels do not gain from more
        # SMs. An H200 has an H100's 700 W for more memory, and its large GEMMs measure slower.
        busy_time = worse.time - worse.json["breakdown"]["exposed_communication_s"]
        is_h200 = "h200" in better.plan["cluster.device"]
        tolerance = H200_KERNELS_RTOL if is_h200 else MEASURED_KERNELS_RTOL
        allowances["measured_kernels"] = tolerance * busy_time
    if _differ_in(NICS, worse, better) and "network" in better.json:
        allowances["more_connections"] = _max_delay_by_connections(worse, better)
    if _shares_links(worse) and _shares_links(better):
        allowances["early_start"] = _max_delay_by_early_starts(worse, better)
    return allowances


def _shares_links(case):
    """Whether a step's messages contend, on routed links or at the NICs of the switch."""
    is_one_step = not (case.result.run or case.result.rollout)
    return "network" in case.json or (is_one_step and waits_for_nics(case.result))


def _max_delay_by_early_starts(worse, better):
    """Return how much longer the step can wait for messages that share links with earlier ones.

    Exception: links know no priorities. If an op ends earlier, the message after it can take as
    much link time from one that the step waits for. So the step loses no more than ops have gained,
    and no more than messages have lost to contention.
    """
    kernels, messages = Counter(), Counter()  # the change of each op's duration
    for sign, case in ((-1, worse), (1, better)):
        for span in case.result.timeline.spans:
            changes = messages if span.communication and not span.compute else kernels
            changes[span.rank, span.op.name, span.op.sequence.name] += sign * (
                span.end - span.start
            )
    gained = sum(max(-change, 0.0) for change in (*kernels.values(), *messages.values()))
    return min(gained, sum(max(change, 0.0) for change in messages.values()))


def _max_delay_by_connections(worse, better):
    """Return how much longer other messages can wait for data-parallel ones with more NICs.

    Exception: a congested link is shared per connection. Rings and pushes have a connection per
    NIC, whereas a send has one, so k times the NICs take a larger share from the sends. These lose
    at most 1 - 1 / k of the time of the rings and pushes, and at most k - 1 times their own.
    """
    factor, times = better.plan[NICS] / worse.plan[NICS], Counter()
    for row in better.json["messages"]:
        if row["op"] in {"send", "neighbour-exchange"}:
            times["sends"] += row["alone_s"]
        elif row["axis"] in {"data", "shard"}:
            times["striped"] += row["alone_s"]
    return min((1 - 1 / factor) * times["striped"], (factor - 1) * times["sends"])


def _nccl_choices(rows):
    return {(row["algorithm"], row["protocol"]) for row in rows}


class MessageKind(NamedTuple):
    """What identifies a message on any hardware."""

    name: str
    axis: str
    ranks: int
    bytes: float


def _rows_by_message(case):
    """Return the report's rows by kind of message; a collective benchmark has one."""
    if is_collective(case.plan):
        row = case.json["parts"][0] | {"alone_s": case.time, "count": 1}
        return {MessageKind(row["pattern"], "", case.json["ranks"], case.json["size_bytes"]): [row]}
    rows = defaultdict(list)
    for row in case.json["messages"]:
        rows[MessageKind(*map(row.get, MessageKind._fields))].append(row)
    for row in weight_sync_collectives(case):
        kind = MessageKind(WEIGHT_SYNC, row["group"], row["ranks"], row["bytes"] / row["calls"])
        algorithm = "chain" if row["op"] == "broadcast" else "ring"
        totals = {"alone_s": row["time_s"], "count": row["calls"]}
        rows[kind].append(totals | {"algorithm": algorithm, "protocol": ""})
    return rows


def weight_sync_collectives(case):
    return case.json["rollout"]["weight_sync"]["collectives"] if case.result.rollout else []


def _mean_time(rows):
    return sum(row["alone_s"] for row in rows) / sum(row["count"] for row in rows)
