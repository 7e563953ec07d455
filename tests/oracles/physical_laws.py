"""Physical laws that every prediction obeys, whatever its calibration.

A law takes a `PlanCase` and yields a message for each violation. All laws share the case's
prediction. Every exception to a law is marked "Exception:" with its reason.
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
from tests.oracles import bounds, rollout_bounds, site_bounds
from tests.oracles.data_sheets import FILES
from tests.oracles.simulator_access import collective_json, is_benchmark, is_collective, load

RTOL = 1e-9
# Exception: asynchronous workers have no common step. Their rate is a mean over a few thousand
# steps, with exchanges in flight at both ends.
SAMPLING_RTOL = 2e-3
FOLDED_OVERLAP_RTOL, FOLDED_ROUTES_RTOL, FOLDED_PLACEMENT_RTOL = 0.02, 0.01, 0.1
STAR_RTOL, CONVOY_RTOL = 0.02, 0.03
STALENESS_RTOL = SHARED_NICS_RTOL = 0.05
TRAINING_LAWS, COLLECTIVE_LAWS, ROLLOUT_LAWS, SIMILARITY_SEARCH_LAWS = [], [], [], []


class PlanCase:
    """A generated plan and its prediction."""

    def __init__(self, plan):
        self.plan = plan
        self.exceptions = {}  # exceptions that applied: name -> time ratio

    @cached_property
    def loaded(self):
        return load(self.plan)

    @cached_property
    def result(self):
        return simulate(self.loaded)

    @cached_property
    def json(self):
        if is_benchmark(self.plan):
            return collective_json(self.plan)
        return self.result.to_json()

    @property
    def time(self):
        if is_collective(self.plan):
            return self.json["collective_time_s"]
        return self.json["batch_time_s"] if is_benchmark(self.plan) else self.result.step_time_s

    @property
    def settings(self):
        """The loaded plan, with library defaults and automatic choices filled in."""
        return self.result.plan

    @property
    def is_communication_bound(self):
        """Whether exposed communication is over half of the step."""
        part = "exchange_s" if is_benchmark(self.plan) else "exposed_communication_s"
        return self.json["breakdown"][part] > self.time / 2

    def with_overrides(self, overrides):
        """Return a `PlanCase` with changed plan keys; using an invalid one raises `PlanError`."""
        plan = self.plan | overrides
        return PlanCase({key: value for key, value in plan.items() if value is not None})


def find_violations(case, more_laws=()):
    """Return `(law name, message)` for each violation of the laws here and of `more_laws`."""
    try:
        _ = case.json
    except Exception:  # noqa: BLE001 - any failure on a valid plan is a finding
        return [("internal_error", traceback.format_exc(limit=-3))]
    law_violations = []
    for law in (*_applicable_laws(case), *more_laws):
        try:
            # A law does not apply if the plan it compares with is invalid.
            with suppress(PlanError):
                law_violations += [(law.__name__, text) for text in law(case)]
        except Exception:  # noqa: BLE001 - same
            text = f"in {law.__name__}: {traceback.format_exc(limit=-3)}"
            law_violations.append(("internal_error", text))
    return law_violations


def _applicable_laws(case):
    if is_collective(case.plan):
        return COLLECTIVE_LAWS
    if is_benchmark(case.plan):
        return SIMILARITY_SEARCH_LAWS
    if case.result.rollout:
        return ROLLOUT_LAWS
    if case.result.run is None and case.result.routed is None:
        return TRAINING_LAWS
    # A multi-step simulation is slow, so it is compared with one other plan only, and a step on a
    # routed network with two.
    comparisons = [more_micro_batches, star_equals_switch, zero_stage_holds_less, dump_and_load]
    # Without the paths of files, so that every checkout checks the same laws.
    # `[run]` and an evaluation do not affect a step, and so do not affect the choice either.
    ignored = ("model.file", "cluster.topology_file", "run.", "batch.evaluation")
    portable_keys = {key: value for key, value in case.plan.items() if not key.startswith(ignored)}
    rng = Random(str(portable_keys).replace(str(FILES), ""))
    for _ in range(1 if case.result.run else 2):
        comparisons.remove(rng.choice(comparisons))
    return [candidate for candidate in TRAINING_LAWS if candidate not in comparisons]


def law(*registries):
    def register(function):
        for laws in registries:
            laws.append(function)
        return function

    return register


def waits_for_nics(result):
    """Return whether concurrent messages delay each other on the switch."""
    job, timeline = result.rounds.longer
    slowdown = job.profile.overlap_slowdown
    return job.routed is None and any(
        span.communication - job.timings[span.op.sequence].comm_time
        > slowdown * span.compute + RTOL * timeline.step_time
        for span in timeline.spans
    )


def _is_below(value, bound, tolerance=RTOL):
    return not value >= bound * (1 - tolerance)  # true of NaN


def _differ(first, second, tolerance=RTOL):
    return not math.isclose(first, second, rel_tol=tolerance)


@law(TRAINING_LAWS)
def flop_over_peak(case):
    """Check that a step takes at least its FLOP divided by the GPUs' peak FLOP/s."""
    bound = bounds.compute_seconds(case.plan, case.settings)
    if _is_below(case.time, bound):
        yield f"the step takes {case.time:.6g} s, its FLOP need {bound:.6g} s"


@law(TRAINING_LAWS, COLLECTIVE_LAWS)
def bytes_over_line_rate(case):
    """Check that the time is at least the bytes through a node's NICs over their line rate."""
    if is_collective(case.plan):
        bound = bounds.collective_seconds(case.plan)
    else:
        bound = bounds.network_seconds(case.plan, case.settings)
    if _is_below(case.time, bound):
        yield f"it takes {case.time:.6g} s, its bytes need {bound:.6g} s"


@law(TRAINING_LAWS, COLLECTIVE_LAWS)
def bytes_over_site_bandwidth(case):
    """Check that the time is at least the bytes between sites over their bandwidth."""
    if case.plan.get("cluster.sites.count", 1) == 1:
        return
    if is_collective(case.plan):
        times, bound = [case.time], site_bounds.collective_seconds(case.plan)
    else:
        times = [case.time, simulate(case.loaded, engine="analytical").step_time_s]
        bound = site_bounds.step_seconds(case.plan, case.settings)
        if (utilization := case.json["sites"]["utilization"]) > 1 + SAMPLING_RTOL:
            yield f"a link between sites carries {utilization:.6g} times its bandwidth"
    if _is_below(min(times), bound):
        yield f"it takes {min(times):.6g} s, its bytes between sites need {bound:.6g} s"


@law(TRAINING_LAWS, ROLLOUT_LAWS)
def breakdown_within_step(case):
    """Check that time and memory components are within their totals and sum to the step."""
    report, step_time = case.json, case.time
    components = dict(report["breakdown"])
    if _differ(sum(components.values()), step_time, 1e-6):
        yield f"the parts add up to {sum(components.values()):.6g} s of {step_time:.6g} s"
    fractions = {name: size / step_time for name, size in components.items()}
    reason, saving = _max_flop_saving(case.plan)
    if report["hfu"] > 1:
        case.exceptions[reason] = report["hfu"]
    fractions |= {name: report[name] / saving for name in ("mfu", "hfu")}
    fractions["exposed messages"] = (
        sum(message["exposed_s"] for message in report["messages"]) / step_time
    )
    for row in report["messages"]:
        if row["bytes"] < 0:
            yield f"{row['name']} has {row['bytes']} B"
        fractions[f"{row['name']} of {row['bytes']} B alone"] = _uncontended_fraction(case, row)
    for name in ("utilization", "waiting", "lost"):
        fractions[name] = report.get("run", {}).get(name, 0)
    for name, size in report["memory"].items():
        fractions[f"memory: {name}"] = size / report["memory_peak_bytes"]
    for name, fraction in fractions.items():
        if not -1e-6 <= fraction <= 1 + 1e-6:
            yield f"{name} is {fraction:.6g} of the whole"


def _max_flop_saving(plan):
    """Return why, and by what factor at most, kernels need fewer FLOP than utilization counts."""
    if "model.name" in plan:
        # Exception: utilization counts direct convolution, and Winograd needs fewer FLOP.
        return "winograd", bounds.WINOGRAD_SAVING
    # Exception: it also counts the masked half of causal attention, which fused kernels skip. Per
    # token, a block has 4 s h FLOP in attention and at least 8 h² in its linear layers.
    attention, linear = (
        4 * plan.get("model.sequence_length", 0),
        8 * plan.get("model.hidden", math.inf),
    )
    return "causal_mask", 1 + attention / (attention + 2 * linear)


def _uncontended_fraction(case, row):
    """Return the fraction of the step that one kind of message takes on idle links."""
    step_fraction, sync = row["alone_s"] / case.time, case.settings.synchronization
    if step_fraction > 1 and row["op"] == "push" and sync.scheme == "stale-synchronous":
        # Exception: a worker does not wait for its push, so one can cross the
        # network while the server adds the last, as far as the bound allows.
        case.exceptions["pushes_in_flight"] = step_fraction
        step_fraction /= sync.bound + 1
    elif step_fraction > 1 and row["op"] == "send" and sync.scheme == "gossip":
        # Exception: a host or site with several links receives from as many neighbours at once, and
        # the row adds up their times.
        case.exceptions["parallel_cables"] = step_fraction
        step_fraction /= max(_max_links_per_host(case), case.plan.get("cluster.sites.count", 1) - 1)
        if step_fraction > 1 and case.plan["cluster.network.link"].startswith("ethernet"):
            # Exception: one TCP connection does not fill a node's NICs, and a worker
            # has one to each neighbour. Each message must still fit into the step.
            case.exceptions["parallel_connections"] = step_fraction
            step_fraction = row["each_s"] / case.time
    return step_fraction


def _max_links_per_host(case):
    """Return the largest number of used links into one host; 1 on a non-blocking network."""
    links = case.json["run"].get("by_link", {}).get("link", ())
    links_by_end = Counter(link.split(" → ")[-1] for link in set(links))
    return max((n for end, n in links_by_end.items() if end.startswith("host")), default=1)


@law(TRAINING_LAWS)
def exposed_within_duration(case):
    """Check that no kind of message is exposed for longer than it takes."""
    if case.result.run is not None or case.result.routed is not None or waits_for_nics(case.result):
        return  # Exception: on shared links a message takes longer than it does alone.
    if case.plan.get("synchronization.compression"):
        return  # Exception: the wait for a compressed message includes its compression kernels.
    # Exception: pushes and pulls overlap on the same ports, so only their sum is bounded.
    served = [row for row in case.json["messages"] if row["op"] in {"push", "pull"}]
    total = {key: sum(row[key] for row in served) for key in ("exposed_s", "alone_s")}
    others = [row for row in case.json["messages"] if row not in served]
    for row in [*others, total | {"name": "push and pull"}]:
        if row["exposed_s"] > row["alone_s"] + RTOL * case.time:
            yield f"{row['name']} takes {row['alone_s']:.6g} s, but exposes {row['exposed_s']:.6g}"


@law(TRAINING_LAWS)
def more_micro_batches(case):
    """More micro-batches of the same size never take less time."""
    if "batch.micro" not in case.plan:
        return  # the defaults may choose another size for another batch
    parallelism = case.settings.parallelism
    extra_microbatches = (
        parallelism.pipeline if parallelism.schedule in {"interleaved", "dualpipe"} else 1
    )
    samples = (
        case.plan["batch.global"] + extra_microbatches * case.plan["batch.micro"] * parallelism.data
    )
    larger = case.with_overrides({"batch.global": samples})
    if not _is_below(larger.time, case.time):
        return
    if case.result.run and not _is_below(larger.time, case.time, SAMPLING_RTOL):
        case.exceptions["sampling"] = larger.time / case.time
    elif case.time - larger.time <= max_convoy_time(case, larger):
        case.exceptions["convoys"] = larger.time / case.time
    elif parallelism.schedule == "zb-auto" and not _is_below(
        larger.time, case.with_overrides({"parallelism.schedule": "zb-h1"}).time
    ):
        # Exception: the search ranks schedules without blocking sends and gradient
        # synchronization, so it can pass over a faster ZB-H1. The law holds for that.
        case.exceptions["searched_schedule"] = larger.time / case.time
    else:
        yield f"{case.time:.6g} s, but {larger.time:.6g} s with batch.global = {samples}"


def _max_gossip_convoy_time(case):
    """Return the time for which gossip leaves a nearly saturated link between sites idle.

    Exception: messages that share the link end together, and it idles while their receivers wait
    for other senders. Any change of the timing shifts the workers, and can fill these gaps.
    """
    idle_share = 1 - case.json.get("sites", {}).get("utilization", 0.0)
    return idle_share * case.time if idle_share < 0.1 else 0.0


def max_convoy_time(bunched, spread):
    """Return how much longer a step can be if asynchronous workers reach their servers together.

    Exception: workers that queue at a saturated server bunch up, and its NIC idles while they all
    compute. It also sends nothing while they all push, whereas it works in both directions at once
    for workers that are spread out. Without jitter, any change of the timing selects another of
    these patterns. At most the transfers of the shorter direction are at stake. Workers that mostly
    compute meet only now and then, and can lose no more than the time for which they queue.
    """
    run = spread.json.get("run")
    if run and run["scheme"] == "gossip":
        return _max_gossip_convoy_time(bunched)
    if not run:
        return 0.0
    if run["utilization"] >= 0.8:
        rows = (row for row in bunched.json["messages"] if row["op"] in {"push", "pull"})
        return sum(max(row["exposed_s"] - row["alone_s"], 0.0) for row in rows)
    # In a convoy, a transfer also waits for those of the other workers.
    times = {row["op"]: max(row["alone_s"], row["exposed_s"]) for row in bunched.json["messages"]}
    if "push" not in times:
        return 0.0
    return max(CONVOY_RTOL * bunched.time, min(times["push"], times.get("pull", 0.0)))


@law(TRAINING_LAWS)
def folding_equals_full(case):
    """Check that the default prediction equals simulating every rank and micro-batch."""
    folded = case.result
    if folded.run is not None:
        return  # `is_folded` does not reach the steps that a run is built from
    full = simulate(case.loaded, is_folded=False)
    if _differ(folded.memory_peak_bytes, full.memory_peak_bytes):
        yield "the peak memory is another with is_folded=False"
    difference = abs(folded.step_time_s - full.step_time_s)
    if difference <= RTOL * case.time:
        return
    ratio = folded.step_time_s / full.step_time_s
    if exception := _explain_folded_contention(case, folded, full):
        case.exceptions[exception] = ratio
        return
    has_site_latency = case.plan.get("cluster.sites.latency", "0 s") != "0 s"
    is_stepwise = has_site_latency and case.plan.get("synchronization.algorithm") == "tree"
    if is_stepwise and difference <= _max_lockstep_delay(folded, full, "all-reduce") * (1 + RTOL):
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
    if not _differ(*times):
        return
    routes_limit = FOLDED_ROUTES_RTOL * max(times)
    if case.settings.cluster.node is not None:
        # GPUs have different paths to the NICs, and in lockstep each send takes the longest time.
        routes_limit = max(routes_limit, _max_lockstep_delay(folded, full, "send"))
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
    return not _differ(case.time, expanded.step_time_s, tolerance) and "unfolded_flows"


def _max_lockstep_delay(folded, full, op):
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
    has_domains = case.plan.get("cluster.nvlink_domain", 0) > case.plan["cluster.devices_per_node"]
    return is_irregular or ((has_servers or has_domains) and topology is not None)


def _pushes_tensor_shards(case):
    """Whether TP ranks push to parameter servers over a routed network."""
    has_servers = case.settings.synchronization.scheme == "parameter-server"
    return has_servers and case.settings.parallelism.tensor > 1 and case.result.routed is not None


def _straddles_nodes(case):
    """Return whether groups of adjacent ranks cross nodes or sites on a routed network."""
    parallelism, gpus_per_node = case.settings.parallelism, case.plan["cluster.devices_per_node"]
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


@law(TRAINING_LAWS, COLLECTIVE_LAWS)
def star_equals_switch(case):
    """Check that a star is as fast as a non-blocking network unless messages share a link."""
    if "cluster.network.topology" in case.plan or case.plan["cluster.nodes"] == 1:
        return
    if case.plan.get("cluster.nvlink_domain", 0) > case.plan["cluster.devices_per_node"]:
        return  # Exception: on a graph NVLink ends at the node, as the report notes.
    if case.plan.get("synchronization.dedicated_servers"):
        return  # a star of the job's nodes has no hosts for them
    star = case.with_overrides({"cluster.network.topology": "star"})
    if is_collective(case.plan):
        time = star.time
    else:
        # The analytical engine times each message without contention. Contention only adds to that,
        # and the switch models part of it: the sum over a node's NICs.
        time = simulate(star.loaded, engine="analytical").step_time_s
        if _is_below(time, case.time, STAR_RTOL):
            time = min(star.time, case.time)
    if not _differ(time, case.time, STAR_RTOL):
        if _differ(time, case.time):
            case.exceptions["star_tolerance"] = time / case.time
        return
    if 0 < case.time - time <= STAR_RTOL * case.time + _max_stage_contention(case):
        case.exceptions["staggered_stages"] = time / case.time
    elif 0 < case.time - time <= STAR_RTOL * case.time + _serial_push_contention(case, star):
        case.exceptions["stages_push_in_turn"] = time / case.time
    elif 0 < case.time - time <= STAR_RTOL * case.time + _max_gossip_contention(case):
        case.exceptions["staggered_gossip"] = time / case.time
    elif 0 < case.time - time <= SHARED_NICS_RTOL * case.time and _shares_nics_in_lockstep(case):
        case.exceptions["lockstep_nics"] = time / case.time
    elif _shares_nics_in_lockstep(case) and 0 < case.time - time <= _max_tree_slack(case):
        case.exceptions["tree_slack"] = time / case.time
    else:
        yield f"{case.time:.6g} s on the switch, x {time / case.time:.3f} on a star"


def _shares_nics_in_lockstep(case):
    """Return whether a training step waits for the NICs of the switch.

    Exception: the switch slows all of a stage's messages together, and a star each on its own.
    """
    return not is_collective(case.plan) and waits_for_nics(case.result)


def _max_tree_slack(case):
    """Return the most time for which tree all-reduces leave the NICs to other messages.

    Exception: the switch counts a tree as using its NICs throughout. On few nodes it takes twice as
    long as a ring for about the same bytes, and a star lets other messages use the difference.
    """
    rows = case.json["messages"]
    return sum(row["alone_s"] / 2 for row in rows if row["algorithm"] == "double-binary-tree")


def _max_stage_contention(case):
    """Return the most time that the non-blocking model adds for NICs shared by stages.

    Exception: stages that share a NIC, at a server or on a node with GPUs of two stages, contend
    for it only while they send at the same time. That model assumes that they always do, and a star
    simulates when they do. The critical path of m micro-batches has the passes of m + stages - 1.
    """
    if is_collective(case.plan) or case.settings.parallelism.pipeline == 1:
        return 0.0
    parallelism, gpus_per_node = case.settings.parallelism, case.plan["cluster.devices_per_node"]
    shares = dict.fromkeys(("push", "pull"), 1 - 1 / parallelism.pipeline)
    if parallelism.tensor * parallelism.context % gpus_per_node:
        path_factor = 1 + (parallelism.pipeline - 1) / case.settings.num_microbatches
        shares["neighbour-exchange"] = path_factor / 2
    return sum(row["alone_s"] * shares.get(row["op"], 0) for row in case.json["messages"])


def _serial_push_contention(case, star):
    """Return the time that the non-blocking model adds to all stages' pushes and pulls.

    Exception: as above, but each stage's push delays the next stage, so the critical
    path has the assumed contention of all stages, and not that of the mean GPU.
    """
    if is_collective(case.plan):
        return 0.0
    stages = case.settings.parallelism.pipeline
    switch_time, star_time = (
        sum(
            message["alone_s"]
            for message in variant.json["messages"]
            if message["op"] in {"push", "pull"}
        )
        for variant in (case, star)
    )
    return (
        stages * (switch_time - star_time) if star_time < switch_time <= stages * star_time else 0.0
    )


def _max_gossip_contention(case):
    """Return the most time that the non-blocking model adds for NICs shared in gossip SGD.

    Exception: in some rounds of SGP only some workers of a node receive from another node. They
    fall behind the others, and then use the NIC after them. That model assumes that a round's
    messages start together, and a star simulates when they do.
    """
    if case.plan.get("synchronization.exchange") != "sgp":
        return 0.0
    workers = case.settings.synchronization.workers or case.settings.parallelism.data
    workers_per_node = max(workers / case.plan["cluster.nodes"], 1)
    sends = (row for row in case.json["messages"] if row["name"] == "parameter send")
    return sum(row["exposed_s"] for row in sends) * (1 - 1 / workers_per_node)


@law(TRAINING_LAWS)
def zero_stage_holds_less(case):
    """Check that a higher ZeRO stage never holds more model-state memory."""
    stage = case.settings.parallelism.zero
    if "batch.micro" not in case.plan:
        return
    other_stage = stage - 1 if stage else 1
    overrides = dict.fromkeys(
        f"parallelism.{name}"
        for name in (
            "prefetch",
            "reshard",
            "gather",
            "reduce_each",
            "all_reduce_each",
            "overlap_gather",
            "sum_whole",
        )
    )
    if not other_stage:
        overrides["parallelism.shard"] = None
    changed = case.with_overrides(overrides | {"parallelism.zero": other_stage})
    if changed.settings.parallelism.zero != other_stage:
        return  # DeepSpeed's bf16 optimizer is ZeRO-1 even if the plan asks for none
    pair = (case, changed) if stage < other_stage else (changed, case)
    if case.result.memory_rank != changed.result.memory_rank:
        return  # the two reports describe GPUs with different layers
    lower_stage_bytes, higher_stage_bytes = (variant.result.memory.states for variant in pair)
    copy_settings = {variant.settings.training.gradient_copies for variant in pair}
    if _is_below(lower_stage_bytes, higher_stage_bytes) and len(copy_settings) > 1:
        # Exception: DeepSpeed's ZeRO optimizer flattens gradients into a transient
        # copy, which its plain optimizer does not make. The law holds without it.
        case.exceptions["gradient_copies"] = higher_stage_bytes / lower_stage_bytes
        without_copies = (
            variant.with_overrides({"training.gradient_copies": False}) for variant in pair
        )
        lower_stage_bytes, higher_stage_bytes = (
            variant.result.memory.states for variant in without_copies
        )
    if _is_below(lower_stage_bytes, higher_stage_bytes) and (keys := _without_fp32_shards(pair[1])):
        case.exceptions["fp32_shards"] = higher_stage_bytes / lower_stage_bytes
        lower_stage_bytes, higher_stage_bytes = (
            variant.with_overrides(keys).result.memory.states for variant in pair
        )
    if _is_below(lower_stage_bytes, higher_stage_bytes):
        higher_stage = max(stage, other_stage)
        yield (
            f"ZeRO-{higher_stage} holds {higher_stage_bytes:.6g} B,"
            f" ZeRO-{higher_stage - 1} {lower_stage_bytes:.6g} B"
        )


def _without_fp32_shards(case):
    """Return the keys that remove what only ZeRO-3 holds in fp32, if there is any.

    Exception: ZeRO-3 stores fp32 shards. Lower stages keep no fp32 copy in fixed point, and their
    EMA has 16 bits, which is less if a rule leaves most layers unsharded.
    """
    if case.settings.parallelism.zero < 3:
        return {}
    if case.plan.get("training.precision") == "fixed16":
        return {"training.parameter_precision": "fixed16"}
    has_rule = any("zero" in rule for rule in case.plan.get("parallelism.layers", ()))
    return {"training.ema": None} if has_rule and "training.ema" in case.plan else {}


@law(TRAINING_LAWS)
def packed_run_counts_tokens(case):
    """Check that a packed epoch has the steps that its tokens fill, whatever counts the samples."""
    if case.plan.get("batch.padding") != "packed" or case.result.run is not None:
        return
    samples = 1000 * case.plan["batch.global"]
    steps, sample_steps = (
        case.with_overrides(keys).result.cost.steps
        for keys in ({"run.epochs": 2, "run.dataset": samples // 2}, {"run.samples": samples})
    )
    filled_steps = 1000 * case.plan["batch.mean_length"] / case.plan["model.sequence_length"]
    # Truncation removes up to 2.1 % of the tokens of the generator's lengths.
    if steps != sample_steps or not 0.97 * filled_steps <= steps <= math.ceil(filled_steps):
        yield f"{steps} steps by epochs, {sample_steps} by samples, {filled_steps:.1f} by tokens"


@law(TRAINING_LAWS, ROLLOUT_LAWS)
def dump_and_load(case):
    """Dumping and loading a plan changes neither the plan nor its prediction."""
    try:
        reloaded = Plan.from_mapping(tomllib.loads(case.loaded.dump()))
    except PlanError as error:
        yield f"the dump is invalid: {error}"
        return
    if reloaded != case.loaded:
        yield "the loaded dump is another plan"
    result = simulate(reloaded)
    for name in ("step_time_s", "memory_peak_bytes"):
        before, after = getattr(case.result, name), getattr(result, name)
        if before != after:
            yield f"{name} is {before:.6g}, but {after:.6g} after dump and load"


@law(SIMILARITY_SEARCH_LAWS)
def codes_over_memory_bandwidth(case):
    """Check that a batch of queries takes at least as long as reading the codes that it scans."""
    if _is_below(case.time, bound := bounds.scan_seconds(case.plan)):
        yield f"a batch takes {case.time:.6g} s, its codes need {bound:.6g} s"


@law(ROLLOUT_LAWS)
def phases_over_peak(case):
    """Check that each phase of an RL step takes at least as long as its FLOP or its bytes."""
    phase_bounds = rollout_bounds.phase_seconds(case.plan, case.settings)
    phase_bounds["weight_sync_s"] = rollout_bounds.weight_sync_seconds(case.plan)
    for name, bound in phase_bounds.items():
        if _is_below(time := case.json["phases"][name], bound):
            yield f"{name} is {time:.6g} s, but needs {bound:.6g} s"


@law(ROLLOUT_LAWS)
def phases_within_step(case):
    """Check that an RL step lies between its longer side and the sum of its phases."""
    phases = case.json["phases"]
    total = sum(phases.values())
    longer_side = max(total - phases["generation_s"], phases["generation_s"])
    is_overlapped = case.plan.get("rollout.max_staleness") and case.plan.get("rollout.gpus")
    shortest = longer_side if is_overlapped else total
    if _is_below(case.time, shortest, 1e-6) or _is_below(total, case.time, 1e-6):
        yield f"the step takes {case.time:.6g} s, but its phases are {phases}"


@law(ROLLOUT_LAWS)
def staleness_within_bound(case):
    """Check that every sample has a staleness from 0 to the bound."""
    shares = case.json["rollout"]["staleness_shares"]
    if len(shares) > case.plan.get("rollout.max_staleness", 0) + 1 or _differ(sum(shares), 1):
        yield f"the shares of samples by staleness are {shares}"


@law(ROLLOUT_LAWS)
def staleness_saves_time(case):
    """Check that generators that run ahead are no slower than in lockstep."""
    # Colocated ones have to prefill their paused responses again.
    if not (case.plan.get("rollout.max_staleness") and case.plan.get("rollout.gpus")):
        return
    lockstep = case.with_overrides({"rollout.max_staleness": 0})
    if not _is_below(lockstep.time, case.time):
        return
    if _is_below(lockstep.time, case.time, STALENESS_RTOL):
        yield f"{case.time:.6g} s, but {lockstep.time:.6g} s in lockstep"
    else:
        # Exception: the two schemes average over different batches of random lengths.
        case.exceptions["sampled_batches"] = case.time / lockstep.time
