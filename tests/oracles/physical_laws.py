"""Physical laws that every prediction obeys, whatever its calibration.

A law takes a `PlanCase` and yields a message for each violation. All laws share the case's
prediction. Every exception to a law is marked "Exception:" with its reason.
"""

import math
import tomllib
import traceback
from collections import Counter
from contextlib import suppress
from random import Random

from rehearsal import Plan, PlanError, simulate
from tests.oracles import bounds, rollout_bounds, site_bounds
from tests.oracles.data_sheets import FILES
from tests.oracles.fitted_profiles import PROFILE_KEY, find_profile_kind
from tests.oracles.folding_law import folding_equals_full
from tests.oracles.plan_case import (
    RTOL,
    SAMPLING_RTOL,
    SHARED_NICS_RTOL,
    differ,
    is_below,
    waits_for_nics,
)
from tests.oracles.simulator_access import is_benchmark, is_collective
from tests.oracles.time_laws import no_time_is_negative

STAR_RTOL, CONVOY_RTOL = 0.02, 0.03
STALENESS_RTOL = 0.05
TRAINING_LAWS = [folding_equals_full]
COLLECTIVE_LAWS, ROLLOUT_LAWS, SIMILARITY_SEARCH_LAWS = [], [], []


def find_violations(case, more_laws=()):
    """Return `(law name, message)` for each violation of the laws here and of `more_laws`."""
    try:
        _ = case.json
    except Exception:  # noqa: BLE001 - any failure on a valid plan is a finding
        return [("internal_error", traceback.format_exc(limit=-3))]
    law_violations = []
    for law in (no_time_is_negative, *_applicable_laws(case), *more_laws):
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
    if find_profile_kind(case.plan):
        del portable_keys[PROFILE_KEY]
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


@law(TRAINING_LAWS)
def flop_over_peak(case):
    """Check that a step takes at least its FLOP divided by the GPUs' peak FLOP/s."""
    bound = bounds.compute_seconds(case.plan, case.settings)
    if is_below(case.time, bound):
        yield f"the step takes {case.time:.6g} s, its FLOP need {bound:.6g} s"


@law(TRAINING_LAWS, COLLECTIVE_LAWS)
def bytes_over_line_rate(case):
    """Check that the time is at least the bytes through a node's NICs over their line rate."""
    if is_collective(case.plan):
        bound = bounds.collective_seconds(case.plan)
    else:
        bound = bounds.network_seconds(case.plan, case.settings)
    if is_below(case.time, bound):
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
    if is_below(min(times), bound):
        yield f"it takes {min(times):.6g} s, its bytes between sites need {bound:.6g} s"


@law(TRAINING_LAWS, ROLLOUT_LAWS)
def breakdown_within_step(case):
    """Check that time and memory components are within their totals and sum to the step."""
    report, step_time = case.json, case.time
    components = dict(report["breakdown"])
    if differ(sum(components.values()), step_time, 1e-6):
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
    if not is_below(larger.time, case.time):
        return
    if case.result.run and not is_below(larger.time, case.time, SAMPLING_RTOL):
        case.exceptions["sampling"] = larger.time / case.time
    elif case.time - larger.time <= max_convoy_time(case, larger):
        case.exceptions["convoys"] = larger.time / case.time
    elif parallelism.schedule == "zb-auto" and not is_below(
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
        rows = [row for row in bunched.json["messages"] if row["op"] in {"push", "pull"}]
        queueing_time = sum(max(row["exposed_s"] - row["alone_s"], 0.0) for row in rows)
        # Where compute hides a part of the transfers, that difference misses their queueing.
        if any(is_below(row["exposed_s"], row["alone_s"]) for row in rows):
            return max(CONVOY_RTOL * bunched.time, queueing_time)
        return queueing_time
    # In a convoy, a transfer also waits for those of the other workers.
    times = {row["op"]: max(row["alone_s"], row["exposed_s"]) for row in bunched.json["messages"]}
    if "push" not in times:
        return 0.0
    return max(CONVOY_RTOL * bunched.time, min(times["push"], times.get("pull", 0.0)))


@law(TRAINING_LAWS, COLLECTIVE_LAWS)
def star_equals_switch(case):
    """Check that a star is as fast as a non-blocking network unless messages share a link."""
    if "cluster.network.topology" in case.plan or case.plan["cluster.nodes"] == 1:
        return
    if case.plan.get("cluster.nvlink_domain", 0) > case.plan["cluster.gpus_per_node"]:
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
        has_pushes = any(row["op"] == "push" for row in case.json["messages"])
        if is_below(time, case.time, STAR_RTOL):
            time = min(star.time, case.time)
        elif has_pushes and case.result.routed and is_below(case.time, time, STAR_RTOL):
            # That engine does estimate how pushes and pulls contend, and may overestimate it. A
            # plan that is already routed can be compared with the star in the event engine.
            time = star.time
    if not differ(time, case.time, STAR_RTOL):
        if differ(time, case.time):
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
    parallelism, gpus_per_node = case.settings.parallelism, case.plan["cluster.gpus_per_node"]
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
    if is_below(lower_stage_bytes, higher_stage_bytes) and len(copy_settings) > 1:
        # Exception: DeepSpeed's ZeRO optimizer flattens gradients into a transient
        # copy, which its plain optimizer does not make. The law holds without it.
        case.exceptions["gradient_copies"] = higher_stage_bytes / lower_stage_bytes
        without_copies = (
            variant.with_overrides({"training.gradient_copies": False}) for variant in pair
        )
        lower_stage_bytes, higher_stage_bytes = (
            variant.result.memory.states for variant in without_copies
        )
    if is_below(lower_stage_bytes, higher_stage_bytes) and (keys := _without_fp32_shards(pair[1])):
        case.exceptions["fp32_shards"] = higher_stage_bytes / lower_stage_bytes
        lower_stage_bytes, higher_stage_bytes = (
            variant.with_overrides(keys).result.memory.states for variant in pair
        )
    if is_below(lower_stage_bytes, higher_stage_bytes):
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
    if is_below(case.time, bound := bounds.scan_seconds(case.plan)):
        yield f"a batch takes {case.time:.6g} s, its codes need {bound:.6g} s"


@law(ROLLOUT_LAWS)
def phases_over_peak(case):
    """Check that each phase of an RL step takes at least as long as its FLOP or its bytes."""
    phase_bounds = rollout_bounds.phase_seconds(case.plan, case.settings)
    phase_bounds["weight_sync_s"] = rollout_bounds.weight_sync_seconds(case.plan)
    for name, bound in phase_bounds.items():
        if is_below(time := case.json["phases"][name], bound):
            yield f"{name} is {time:.6g} s, but needs {bound:.6g} s"


@law(ROLLOUT_LAWS)
def phases_within_step(case):
    """Check that an RL step lies between its longer side and the sum of its phases."""
    phases = case.json["phases"]
    total = sum(phases.values())
    longer_side = max(total - phases["generation_s"], phases["generation_s"])
    is_overlapped = case.plan.get("rollout.max_staleness") and case.plan.get("rollout.gpus")
    shortest = longer_side if is_overlapped else total
    if is_below(case.time, shortest, 1e-6) or is_below(total, case.time, 1e-6):
        yield f"the step takes {case.time:.6g} s, but its phases are {phases}"


@law(ROLLOUT_LAWS)
def staleness_within_bound(case):
    """Check that every sample has a staleness from 0 to the bound."""
    shares = case.json["rollout"]["staleness_shares"]
    if len(shares) > case.plan.get("rollout.max_staleness", 0) + 1 or differ(sum(shares), 1):
        yield f"the shares of samples by staleness are {shares}"


@law(ROLLOUT_LAWS)
def staleness_saves_time(case):
    """Check that generators that run ahead are no slower than in lockstep."""
    # Colocated ones have to prefill their paused responses again.
    if not (case.plan.get("rollout.max_staleness") and case.plan.get("rollout.gpus")):
        return
    lockstep = case.with_overrides({"rollout.max_staleness": 0})
    if not is_below(lockstep.time, case.time):
        return
    if is_below(lockstep.time, case.time, STALENESS_RTOL):
        yield f"{case.time:.6g} s, but {lockstep.time:.6g} s in lockstep"
    else:
        # Exception: the two schemes average over different batches of random lengths.
        case.exceptions["sampled_batches"] = case.time / lockstep.time
