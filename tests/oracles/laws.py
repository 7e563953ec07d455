"""Laws that every prediction obeys, whatever its constants.

A law takes a `Case` and yields a sentence for each violation. Laws share the case's
prediction. Every exception to a law is marked "Exception:" and states its reason.
"""

import math
import tomllib
import traceback
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from random import Random

from rehearsal import Plan, PlanError, simulate
from tests.oracles import bounds
from tests.oracles.product import collective_json, is_collective, load

ROUNDING = 1e-9
# Exception: workers that do not wait for each other have no common step. Their rate is
# a mean over a few thousand steps, at whose ends exchanges are under way.
SAMPLING = 2e-3
FOLDED_OVERLAP, FOLDED_ROUTES, FOLDED_PLACEMENT = 0.02, 0.01, 0.1
STAR, CONVOYS = 0.02, 0.03
TRAINING_LAWS, COLLECTIVE_LAWS = [], []


class Case:
    """A generated plan and its prediction."""

    def __init__(self, plan):
        self.plan = plan
        self.exceptions = {}  # those that the laws needed: name -> ratio of the times

    @cached_property
    def loaded(self):
        return load(self.plan)

    @cached_property
    def result(self):
        return simulate(self.loaded)

    @cached_property
    def json(self):
        if is_collective(self.plan):
            return collective_json(self.plan)
        return self.result.to_json()

    @property
    def time(self):
        if is_collective(self.plan):
            return self.json["collective_time_s"]
        return self.result.step_time_s

    @property
    def settings(self):
        """The plan with what its library and the defaults decide."""
        return self.result.plan

    @property
    def is_communication_bound(self):
        """Whether exposed communication is over half of the step."""
        return self.json["breakdown"]["exposed_communication_s"] > self.time / 2

    def changed(self, keys):
        """The case with other keys; it raises PlanError if they are refused."""
        plan = self.plan | keys
        return Case({key: value for key, value in plan.items() if value is not None})


def violations(case):
    """Pairs of a law's name and what breaks it."""
    try:
        _ = case.json
    except Exception:  # noqa: BLE001 - any failure on a valid plan is a finding
        return [("internal_error", traceback.format_exc(limit=-3))]
    found = []
    for law in _laws_of(case):
        try:
            # A law does not apply where the plan it compares with is refused.
            with suppress(PlanError):
                found += [(law.__name__, text) for text in law(case)]
        except Exception:  # noqa: BLE001 - same
            text = f"in {law.__name__}: {traceback.format_exc(limit=-3)}"
            found.append(("internal_error", text))
    return found


def _laws_of(case):
    if is_collective(case.plan):
        return COLLECTIVE_LAWS
    if case.result.run is None:
        return TRAINING_LAWS
    # A run simulates thousands of steps, so it is compared with one other plan only.
    comparisons = [more_micro_batches, star_equals_switch, zero_stage_holds_less, dump_and_load]
    # Without the path of a model file, so that every checkout checks the same laws.
    keys = {key: value for key, value in case.plan.items() if key != "model.file"}
    comparisons.remove(Random(str(keys)).choice(comparisons))
    return [each for each in TRAINING_LAWS if each not in comparisons]


def law(*kinds):
    def register(function):
        for laws in kinds:
            laws.append(function)
        return function

    return register


def _is_below(value, bound, tolerance=ROUNDING):
    return not value >= bound * (1 - tolerance)  # true of NaN


def _differ(one, other, tolerance=ROUNDING):
    return not math.isclose(one, other, rel_tol=tolerance)


@law(TRAINING_LAWS)
def flop_over_peak(case):
    """A step is no shorter than its FLOP over the GPUs' peak."""
    bound = bounds.compute_seconds(case.plan, case.settings)
    if _is_below(case.time, bound):
        yield f"the step takes {case.time:.6g} s, its FLOP need {bound:.6g} s"


@law(TRAINING_LAWS, COLLECTIVE_LAWS)
def bytes_over_line_rate(case):
    """Nothing is faster than the bytes through a node's NICs over their line rate."""
    if is_collective(case.plan):
        bound = bounds.collective_seconds(case.plan)
    else:
        bound = bounds.network_seconds(case.plan, case.settings)
    if _is_below(case.time, bound):
        yield f"it takes {case.time:.6g} s, its bytes need {bound:.6g} s"


@law(TRAINING_LAWS)
def parts_within_step(case):
    """No part of a step is negative or exceeds it, and the parts add up to it."""
    answer, step = case.json, case.time
    parts = dict(answer["breakdown"])
    if _differ(sum(parts.values()), step, 1e-6):
        yield f"the parts add up to {sum(parts.values()):.6g} s of {step:.6g} s"
    shares = {name: part / step for name, part in parts.items()}
    # Exception: utilization counts direct convolution, and Winograd needs fewer FLOP.
    saving = bounds.WINOGRAD_SAVING if "model.name" in case.plan else 1
    if answer["hfu"] > 1:
        case.exceptions["winograd"] = answer["hfu"]
    shares |= {name: answer[name] / saving for name in ("mfu", "hfu")}
    shares["exposed messages"] = sum(m["exposed_s"] for m in answer["messages"]) / step
    for row in answer["messages"]:
        if row["bytes"] < 0:
            yield f"{row['name']} has {row['bytes']} B"
        shares[f"{row['name']} of {row['bytes']} B alone"] = _share_alone(case, row)
    for name in ("utilization", "waiting", "lost"):
        shares[name] = answer.get("run", {}).get(name, 0)
    for name, part in answer["memory"].items():
        shares[f"memory: {name}"] = part / answer["memory_peak_bytes"]
    for name, share in shares.items():
        if not -1e-6 <= share <= 1 + 1e-6:
            yield f"{name} is {share:.6g} of the whole"


def _share_alone(case, row):
    """Share of the step that the messages of a row need on idle links."""
    share, keys = row["alone_s"] / case.time, case.settings.synchronization
    if share > 1 and row["op"] == "push" and keys.scheme == "stale-synchronous":
        # Exception: a worker does not wait for its push, so one can cross the
        # network while the server adds the last, as far as the bound allows.
        case.exceptions["pushes_in_flight"] = share
        share /= keys.bound + 1
    elif share > 1 and row["op"] == "send" and keys.scheme == "gossip":
        # Exception: a host with several cables receives from as many neighbours
        # at once, and the row adds up their times.
        case.exceptions["parallel_cables"] = share
        share /= _cables_per_host(case)
        if share > 1 and case.plan["cluster.network.link"].startswith("ethernet"):
            # Exception: one TCP connection does not fill a node's NICs, and a worker
            # has one to each neighbour. Each message must still fit into the step.
            case.exceptions["parallel_connections"] = share
            share = row["each_s"] / case.time
    return share


def _cables_per_host(case):
    """The most cables that a run uses into one host; 1 on a switch."""
    links = case.json["run"].get("by_link", {}).get("link", ())
    ends = Counter(link.split(" → ")[-1] for link in set(links))
    return max((n for end, n in ends.items() if end.startswith("host")), default=1)


@law(TRAINING_LAWS)
def more_micro_batches(case):
    """More micro-batches of the same size never take less time."""
    if "batch.micro" not in case.plan:
        return  # the defaults may choose another size for another batch
    mesh = case.settings.parallelism
    count = mesh.pipeline if mesh.schedule in {"interleaved", "dualpipe"} else 1
    samples = case.plan["batch.global"] + count * case.plan["batch.micro"] * mesh.data
    more = case.changed({"batch.global": samples})
    if not _is_below(more.time, case.time):
        return
    if case.result.run and not _is_below(more.time, case.time, SAMPLING):
        case.exceptions["sampling"] = more.time / case.time
    elif _queues_at_servers(more) and not _is_below(more.time, case.time, CONVOYS):
        # Exception: workers that queue at a saturated server bunch up, and its NIC
        # idles while they all compute. Longer steps can spread them out again.
        case.exceptions["convoys"] = more.time / case.time
    elif mesh.schedule == "zb-auto" and not _is_below(
        more.time, case.changed({"parallelism.schedule": "zb-h1"}).time
    ):
        # Exception: the search ranks schedules without blocking sends and gradient
        # synchronization, so it can pass over a faster ZB-H1. The law holds for that.
        case.exceptions["searched_schedule"] = more.time / case.time
    else:
        yield f"{case.time:.6g} s, but {more.time:.6g} s with batch.global = {samples}"


def _queues_at_servers(case):
    """Whether asynchronous workers spend much of their time waiting for servers."""
    run = case.json.get("run")
    has_servers = run and any(row["op"] == "push" for row in run["exchanged"])
    return has_servers and run["utilization"] < 0.8


@law(TRAINING_LAWS)
def shortcut_equals_full(case):
    """Folding ranks and extrapolating micro-batches change nothing."""
    short = case.result
    if short.run is not None:
        return  # `is_folded` does not reach the steps that a run is built from
    full = simulate(case.loaded, is_folded=False)
    if _differ(short.memory_peak_bytes, full.memory_peak_bytes):
        yield "the peak memory is another with is_folded=False"
    difference = abs(short.step_time_s - full.step_time_s)
    if difference <= ROUNDING * case.time:
        return
    ratio = short.step_time_s / full.step_time_s
    if _straddles_nodes(case) and difference <= FOLDED_PLACEMENT * case.time:
        # Exception: folding keeps all replicas in lockstep. Where they straddle nodes
        # in different ways, their messages meet on a graph's cables at other times.
        case.exceptions["folded_placement"] = ratio
        return
    if difference <= FOLDED_OVERLAP * case.time:
        # Exception: overlapped messages slow kernels, and a folded pass knows the share
        # of its kernels but not their positions. Without that slowdown it is exact.
        case.exceptions["folded_overlap"] = ratio
        profile = replace(short.job.profile, overlap_slowdown=0.0)
        short = simulate(case.loaded, profile=profile)
        full = simulate(case.loaded, profile=profile, is_folded=False)
    times = short.step_time_s, full.step_time_s
    if not _differ(*times):
        return
    if _has_unequal_routes(case) and not _differ(*times, FOLDED_ROUTES):
        # Exception: where the routes of replicas differ, their messages end at
        # different times, and folding keeps all replicas in lockstep.
        case.exceptions["folded_routes"] = times[0] / times[1]
    else:
        yield f"{short.step_time_s:.9g} s, but {full.step_time_s:.9g} s unfolded"


def _has_unequal_routes(case):
    """Whether a graph is irregular, or some ranks are nearer to a parameter server."""
    graph = case.plan.get("cluster.network.topology")
    has_servers = case.settings.synchronization.scheme == "parameter-server"
    is_irregular = graph in {"wheel", "random"} or "cluster.node.topology" in case.plan
    is_irregular |= case.plan.get("cluster.network.multipath") == "hashed"
    return is_irregular or (has_servers and graph is not None)


def _straddles_nodes(case):
    """Whether blocks of neighbouring ranks lie differently on the nodes of a graph."""
    mesh, per_node = case.settings.parallelism, case.plan["cluster.devices_per_node"]
    inner = mesh.pipeline if mesh.order == "tensor-pipeline-data" else mesh.context
    return "cluster.network.topology" in case.plan and any(
        block % per_node and per_node % block for block in (mesh.tensor, mesh.tensor * inner)
    )


@law(TRAINING_LAWS, COLLECTIVE_LAWS)
def star_equals_switch(case):
    """A star is one switch: the same time unless messages contend for a cable."""
    if "cluster.network.topology" in case.plan or case.plan["cluster.nodes"] == 1:
        return
    if case.plan.get("cluster.nvlink_domain", 0) > case.plan["cluster.devices_per_node"]:
        return  # Exception: on a graph NVLink ends at the node, as the report notes.
    star = case.changed({"cluster.network.topology": "star"})
    if is_collective(case.plan):
        time = star.time
    else:
        # The analytical engine times each message alone on the cables. Contention can
        # only add to that, and the switch has part of it: the sum over a node's NICs.
        time = simulate(star.loaded, engine="analytical").step_time_s
        if _is_below(time, case.time, STAR):
            time = min(star.time, case.time)
    if not _differ(time, case.time, STAR):
        if _differ(time, case.time):
            case.exceptions["star_tolerance"] = time / case.time
        return
    if 0 < case.time - time <= STAR * case.time + _contention_of_stages(case):
        case.exceptions["staggered_stages"] = time / case.time
    elif 0 < case.time - time <= STAR * case.time + _pushes_in_turn(case, star):
        case.exceptions["stages_push_in_turn"] = time / case.time
    elif 0 < case.time - time <= STAR * case.time + _contention_of_gossip(case):
        case.exceptions["staggered_gossip"] = time / case.time
    else:
        yield f"{case.time:.6g} s on the switch, x {time / case.time:.3f} on a star"


def _contention_of_stages(case):
    """The most time that the switch charges for NICs that pipeline stages share.

    Exception: stages that share a NIC, at a server or on a node with GPUs of two
    stages, contend for it only while they send at the same time. The switch assumes
    that they always do, and a star simulates when they do.
    """
    if is_collective(case.plan) or case.settings.parallelism.pipeline == 1:
        return 0.0
    mesh, per_node = case.settings.parallelism, case.plan["cluster.devices_per_node"]
    sharing = {"push": mesh.pipeline, "pull": mesh.pipeline}
    if mesh.tensor * mesh.context % per_node:
        sharing["neighbour-exchange"] = 2
    return sum(
        row["alone_s"] * (1 - 1 / sharing.get(row["op"], 1)) for row in case.json["messages"]
    )


def _pushes_in_turn(case, star):
    """The time that the switch adds to the pushes and pulls of all stages together.

    Exception: as above, but each stage's push delays the next stage, so the critical
    path has the assumed contention of all stages, and not that of the mean GPU.
    """
    if is_collective(case.plan):
        return 0.0
    stages = case.settings.parallelism.pipeline
    shared, alone = (
        sum(m["alone_s"] for m in each.json["messages"] if m["op"] in {"push", "pull"})
        for each in (case, star)
    )
    return stages * (shared - alone) if alone < shared <= stages * alone else 0.0


def _contention_of_gossip(case):
    """The most time that the switch charges for NICs that SGP workers share.

    Exception: in some rounds of SGP only some workers of a node receive from another
    node. They fall behind the others, and then use the NIC after them. The switch
    assumes that a round's messages start together, and a star simulates when they do.
    """
    if case.plan.get("synchronization.exchange") != "sgp":
        return 0.0
    workers = case.settings.synchronization.workers or case.settings.parallelism.data
    per_node = max(workers / case.plan["cluster.nodes"], 1)
    sends = (row for row in case.json["messages"] if row["name"] == "parameter send")
    return sum(row["exposed_s"] for row in sends) * (1 - 1 / per_node)


@law(TRAINING_LAWS)
def zero_stage_holds_less(case):
    """A higher ZeRO stage never holds more state."""
    stage = case.settings.parallelism.zero
    if "batch.micro" not in case.plan:
        return
    other = stage - 1 if stage else 1
    keys = dict.fromkeys(
        f"parallelism.{name}"
        for name in ("prefetch", "reshard", "gather", "reduce_each", "overlap_gather", "sum_whole")
    )
    if not other:
        keys["parallelism.shard"] = None
    changed = case.changed(keys | {"parallelism.zero": other})
    pair = (case, changed) if stage < other else (changed, case)
    low, high = (each.result.memory.states for each in pair)
    copies = {each.settings.training.gradient_copies for each in pair}
    if _is_below(low, high) and len(copies) > 1:
        # Exception: DeepSpeed's ZeRO optimizer flattens gradients into a transient
        # copy, which its plain optimizer does not make. The law holds without it.
        case.exceptions["gradient_copies"] = high / low
        plain = (each.changed({"training.gradient_copies": False}) for each in pair)
        low, high = (each.result.memory.states for each in plain)
    if _is_below(low, high):
        number = max(stage, other)
        yield f"ZeRO-{number} holds {high:.6g} B, ZeRO-{number - 1} {low:.6g} B"


@law(TRAINING_LAWS)
def dump_and_load(case):
    """A plan that is dumped and loaded is the same plan, with the same answer."""
    again = Plan.from_mapping(tomllib.loads(case.loaded.dump()))
    if again != case.loaded:
        yield "the loaded dump is another plan"
    result = simulate(again)
    for name in ("step_time_s", "memory_peak_bytes"):
        before, after = getattr(case.result, name), getattr(result, name)
        if before != after:
            yield f"{name} is {before:.6g}, but {after:.6g} after dump and load"
