"""Laws for nodes with several NICs on rails and tiers of switches, through the public API.

    python -m tests.oracles --fabric FIRST STOP

`--network` checks them too. They have the form of those in `network_laws.py`.
"""

from math import log, sqrt

from rehearsal import simulate
from tests.oracles import bounds
from tests.oracles.network_laws import (
    LOOSE_RTOL,
    TIGHT_RTOL,
    check_at_most,
    check_equal,
    is_predicted,
    no_link_is_overfull,
    no_time_is_negative,
)
from tests.oracles.network_plans import FABRICS, count_hosts
from tests.oracles.physical_laws import law

FABRIC_LAWS = [is_predicted, no_time_is_negative, no_link_is_overfull]
MOST_QUEUE_PAIRS = 128


def _check_no_slower(case, other, factor=1.0):
    """Compare the time of `case` with `factor` times that of `other`."""
    if case.scheme == "sandblaster":
        # Exception: as in `half_rate_cable_at_most_doubles`.
        factor *= max(case.busiest_worker_share / other.busiest_worker_share, 1)
    violation = check_at_most(case, other, TIGHT_RTOL, factor)
    if violation and case.get("parallelism.pipeline", 1) > 1:
        # Exception: a stage's sends share its NICs fairly, however urgent they are, so slowing one
        # can speed up the critical one. The law must then hold exactly without that contention.
        alone, other_alone = (
            simulate(each.loaded, engine="analytical").step_time_s for each in (case, other)
        )
        if alone <= factor * other_alone * (1 + 1e-9):
            return check_at_most(case, other, LOOSE_RTOL, factor)
    if violation and case.get("synchronization.exchange") == "sgp":
        # Exception: SGP sends left and right in turn, and the slightest difference between cables
        # ends the lockstep in which those rounds never meet. The law then holds for one message.
        alone, other_alone = (each.json["messages"][-1]["alone_s"] for each in (case, other))
        if alone <= factor * other_alone * (1 + TIGHT_RTOL):
            return None
    if violation and _favours_some_workers(other):
        # Exception: workers with slow paths leave more of the servers' NICs to the others, which
        # then take more steps and no longer push in lockstep. The law then holds for each message.
        rows = zip(case.json["messages"], other.json["messages"], strict=True)
        if all(a["alone_s"] <= factor * b["alone_s"] * (1 + TIGHT_RTOL) for a, b in rows):
            return None
    return violation


def _favours_some_workers(case):
    """Return whether workers share servers without a barrier, and take unequal numbers of steps."""
    if case.result.run is None or "synchronization.servers" not in case.plan:
        return False
    num_workers = len(case.json["run"]["by_worker"]["steps_per_s"])
    return case.busiest_worker_share * num_workers > 1 + TIGHT_RTOL


@law(FABRIC_LAWS)
def above_the_nics(case, _):
    bound = bounds.network_seconds(case.plan, case.settings, bounds.MinNicTraffic(case.plan))
    yield None if case.time >= bound else f"{case}, but its bytes need {bound:.4g} s"


@law(FABRIC_LAWS)
def adding_spines_never_slows(case, _):
    key = FABRICS[case["topology"]]
    # Twice the spines with the same cables halve the oversubscription.
    more = case.vary(**{key: 2 * case[key]}, oversubscription=case["oversubscription"] / 2)
    yield _check_no_slower(more, case)
    if case["topology"] == "rail-optimized" and _can_relay_everything(case):
        one_group = case.vary(hosts_per_leaf=count_hosts(case.plan))
        yield check_equal(one_group, one_group.vary(spines=0), 1e-9)


def _can_relay_everything(case):
    """Return whether PXN works, and every group has the same GPUs on each of its nodes.

    Other messages between rails take the spines if there are any, however thin they are.
    """
    if case["link"] != "roce-10" or case.plan["cluster.device"] == "mi300x":
        return False
    gpus = case.plan["cluster.gpus_per_node"]
    tensor, context, expert, shard, stages = (
        case.get(f"parallelism.{axis}", 1)
        for axis in ("tensor", "context", "expert", "shard", "pipeline")
    )
    spans = [tensor, tensor * context, tensor * expert, tensor * shard, tensor * context * shard]
    spans.append(case.plan["cluster.nodes"] * gpus // stages)
    return all(gpus % span == 0 or span % gpus == 0 for span in spans)


@law(FABRIC_LAWS)
def hashing_never_beats_split(case, rng):
    for seed in (None, rng.randrange(1000)):
        yield _check_no_slower(case, case.vary(multipath="hashed", seed=seed))


@law(FABRIC_LAWS)
def many_queue_pairs_approach_split(case, _):
    case = case.vary(link="roce-10")
    hashed = case.vary(multipath="hashed", queue_pairs=MOST_QUEUE_PAIRS)
    # A link's load is binomial. At worst, only one NIC's two connections share a tier's paths. The
    # largest of n such loads is about sqrt(2 ln n) deviations above their mean.
    num_paths = case[FABRICS[case["topology"]]] * case.get("cluster.network.cores_per_spine", 1)
    deviation = sqrt((num_paths - 1) / (2 * MOST_QUEUE_PAIRS))
    num_links = 2 * num_paths * count_hosts(case.plan) * case.plan["cluster.gpus_per_node"]
    yield _check_no_slower(hashed, case, 1 + deviation * sqrt(2 * log(num_links)))
    yield _check_no_slower(hashed, case.vary(multipath="hashed"))


@law(FABRIC_LAWS)
def slow_uplink_is_between_healthy_and_dead(case, rng):
    if case["placement"] == "auto":  # a job may move away from a dead cable, but not a slow one
        case = case.vary(placement="rank")
    cable = ["leaf 0.0", "spine 0"]
    if case["topology"] != "rail-optimized":
        num_leaves = -(-count_hosts(case.plan) // case["hosts_per_leaf"])
        num_leaves += num_leaves % case.get("cluster.network.leaves_per_pod", 1)
        cable = ["switch 0", f"switch {num_leaves}"]
    slow = case.vary(degraded=[{"link": cable, "factor": rng.choice([0.01, 0.25, 0.5])}])
    yield _check_no_slower(slow, case.vary(failed=[cable]))
    yield _check_no_slower(case, slow)
