"""Calibrate on generated runs, and check what the profile then predicts for edited jobs.

1. Own runs: a profile returns the times that it was given.
2. Continuous: a small edit changes the calibrated ÷ uncalibrated time only a little.
3. Monotonic: slower runs never make another job on the same nodes faster, beyond noise.
4. Blind: the waits for links, the CPU optimizer and the loader stay if no run had them.
5. Among the causes: a prediction lies among those that the listed causes give for its plan, and
   its interval covers them.
6. One node: runs on several nodes that are over twice too slow, and that the network could
   explain, leave the job on one node within a quarter of its uncalibrated time.

Law 5 yields to law 1 where a cause misses the run itself. It also accepts a slower link for the
cause `network`, whose printed bus bandwidth ignores that a tree on two nodes sends fewer bytes than
other collectives. It can still contradict law 3: a slower run makes some causes absurd, and the
others may slow a job less. About one seed in 50 fails for that reason.

Usage: python -m tests.oracles.calibration_laws FIRST STOP
"""

# ruff: noqa: T201 - a script

import sys
from collections import Counter
from contextlib import suppress
from math import exp, log
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from scipy.optimize import brentq

from rehearsal import Plan, calibrate, simulate
from rehearsal.simulator.errors import RehearsalError
from tests.oracles.arguments import parse_seeds

NOISE = 1.05
# The causes act alone, whereas a fit shares a slowdown among several, whose effects may overlap.
CAUSE_SLACK = 1.1
SLOWER = 1.3
MODELS = [
    {"name": "llama3.2-1b", "layers": 4, "sequence_length": 2048},
    {"name": "llama3.2-1b", "layers": 2, "sequence_length": 256},
    {"name": "qwen3-0.6b", "layers": 4, "sequence_length": 1024},
    {"name": "llama3-8b", "layers": 2, "sequence_length": 4096},
]
NETWORKS = [
    {"link": "infiniband-ndr", "nics_per_node": 4},
    {"link": "infiniband-hdr", "nics_per_node": 1},
    {"link": "ethernet-100", "nics_per_node": 1},
]
# The nodes of each run, and the GPUs per node.
SIZES = [((1,), 1), ((1,), 4), ((2,), 4), ((2,), 4), ((4,), 4), ((1, 2), 4), ((2, 4), 4)]


class Site(NamedTuple):
    """Some runs of one job, each a factor slower than predicted, and edits of the last."""

    plans: list[Plan]
    factors: list[float]
    edits: list[dict]

    def fit(self, path, slowdown=1.0):
        pairs = zip(self.plans, self.factors, strict=True)
        calibration = calibrate([(plan, slowdown * f * time_of(plan)) for plan, f in pairs])
        calibration.save(path)
        return calibration


def time_of(plan):
    return simulate(plan, engine="analytical").step_time_s


def generate_site(seed):
    random = Random(seed)
    node_counts, gpus_per_node = random.choice(SIZES)
    micro = random.choice([1, 2])
    per_node = gpus_per_node * micro * random.choice([1, 2, 8])
    sections = {
        "model": random.choice(MODELS),
        "batch": {"global": per_node, "micro": micro},
        "parallelism": {"zero": random.choice([0, 1, 3]), "recompute": "none"},
        "cluster": {
            "device": random.choice(["h100", "a100"]),
            "gpus_per_node": gpus_per_node,
            "network": random.choice(NETWORKS),
        },
    }
    base = Plan.from_mapping(sections)
    plans = [base.replace({"nodes": nodes, "global": nodes * per_node}) for nodes in node_counts]
    factor = exp(random.uniform(log(0.75), log(6)))
    # Of two runs, the smaller one shares the slowdown, or has none.
    factors = [random.choice([1.0, factor]) for _ in plans[1:]] + [factor]
    last = plans[-1]
    edits = [
        {"zero": 1 if last.parallelism.zero != 1 else 3},
        {"recompute": "full"},
        {"global": 2 * last.batch.global_},
        {"sequence_length": 2 * last.model.sequence_length},
        {"model.layers": 2 * last.model.layers},
        *([{"tensor": 2}] if gpus_per_node > 1 else []),
    ]
    return Site(plans, factors, random.sample(edits, 3))


def compare(plan, profile):
    return time_of(plan.replace(profile)) / time_of(plan)


def check_own_runs(site, profile):
    for plan, factor in zip(site.plans, site.factors, strict=True):
        if abs(log(compare(plan, profile) / factor)) > 0.01:
            yield f"own runs: {compare(plan, profile):.3f} for {factor:.3f}"


def check_continuity(site, profile):
    plan = site.plans[-1]
    model = plan.build_model()
    for edit in (
        {"sequence_length": plan.model.sequence_length + 8},
        {"model.vocabulary": model.shape.vocabulary + 256},
    ):
        ratio = compare(plan.replace(edit), profile)
        if abs(log(ratio / site.factors[-1])) > log(NOISE):
            yield f"continuous: {edit} gets {ratio:.2f} of {site.factors[-1]:.2f}"


def check_monotonicity(site, profile, slower_profile):
    for edit in [*site.edits, {"model": {"name": "gpt2", "layers": 2}}]:
        plan = site.plans[-1].replace(edit)
        before, after = compare(plan, profile), compare(plan, slower_profile)
        if after * NOISE < before:
            yield f"monotonic: {edit} gets {before:.2f}, and {after:.2f} after slower runs"


def check_blindness(site, profile):
    plan = site.plans[-1]
    loader = {"read_rate": plan.batch.global_ / (20 * time_of(plan))}
    edits = {"cpu_optimizer_s": {"offload": True, "zero": 2}, "data_loading_s": loader}
    if plan.cluster.nodes == 1:
        slow_network = {"link": "ethernet-10", "nics_per_node": 1, "zero": 0}
        edits["exposed_communication_s"] = slow_network | {
            "nodes": 2,
            "global": plan.batch.global_ * 2,
        }
    for part, edit in edits.items():
        results = (simulate(plan.replace(edit | each)) for each in ({}, profile))
        before, after = (getattr(result.breakdown, part) for result in results)
        if after > NOISE * before:
            yield f"blind: {part} grows from {before:.3g} to {after:.3g}"


def list_cause_times(plan, site, all_changes):
    """Return a plan's time under each cause, corrected by what that misses of the last run."""
    last = site.plans[-1]
    times = []
    for changes in all_changes:
        with suppress(RehearsalError):  # such as a slow node that the plan does not have
            miss = site.factors[-1] * time_of(last) / time_of(last.replace(changes))
            times.append(miss * time_of(plan.replace(changes)))
    return times


def find_slower_link(plan, factor):
    """Return the overrides with which a slower or faster link gives a plan's measured time."""
    key = "slowdowns.tcp" if plan.build_cluster().network.uses_sockets else "slowdowns.network"

    def compute_error(size):
        return log(time_of(plan.replace({key: exp(size)})) / time_of(plan) / factor)

    try:
        return [{key: exp(brentq(compute_error, log(0.3), log(100), xtol=0.02))}]
    except ValueError:  # no link does
        return []


def check_causes(site, profile, calibration):
    if abs(log(site.factors[-1])) < log(1.15):  # the report then lists no causes
        return
    last = site.plans[-1]
    larger = {"nodes": 2 * last.cluster.nodes, "global": 2 * last.batch.global_}
    causes = [each for each in calibration.explanations if each.fits]
    has_network = any(each.cause == "network" for each in causes)
    links = find_slower_link(last, site.factors[-1]) if has_network else []
    for edit in [*site.edits, larger]:
        plan = last.replace(edit)
        if not (times := list_cause_times(plan, site, [each.plan_changes for each in causes])):
            continue
        allowed = times + list_cause_times(plan, site, links)
        result = simulate(plan.replace(profile))
        ends = f"{min(times):.3g} to {max(times):.3g}"
        if not min(allowed) / CAUSE_SLACK <= result.step_time_s <= CAUSE_SLACK * max(allowed):
            yield f"among the causes: {edit} takes {result.step_time_s:.3g}, and with them {ends}"
        low, high = result.interval_s
        if low > NOISE * min(times) or NOISE * high < max(times):
            yield f"covers the causes: {edit} has {low:.3g} to {high:.3g}, and with them {ends}"


def check_one_node(site, profile, calibration):
    plan = site.plans[0]
    is_network = any(each.cause == "network" and each.fits for each in calibration.explanations)
    if plan.cluster.nodes > 1 and site.factors[-1] > 2 and is_network:
        one_node = plan.replace({"nodes": 1, "global": plan.batch.global_ // plan.cluster.nodes})
        if (ratio := compare(one_node, profile)) > 1.25:
            yield f"one node: {ratio:.2f}"


def check_seed(seed):
    """Return the ways in which the profile of a generated site breaks the laws."""
    site = generate_site(seed)
    with TemporaryDirectory() as folder:
        profile, slower = ({"profile": str(Path(folder, f"{name}.toml"))} for name in "ab")
        calibration = site.fit(profile["profile"])
        site.fit(slower["profile"], SLOWER)
        return [
            *check_own_runs(site, profile),
            *check_continuity(site, profile),
            *check_monotonicity(site, profile, slower),
            *check_blindness(site, profile),
            *check_causes(site, profile, calibration),
            *check_one_node(site, profile, calibration),
        ]


if __name__ == "__main__":
    broken = Counter()
    for seed in parse_seeds(__doc__):
        if violations := check_seed(seed):
            broken.update({violation.partition(":")[0] for violation in violations})
            site = generate_site(seed)
            runs = [(plan.world_size, round(f, 2)) for plan, f in zip(*site[:2], strict=True)]
            print(f"seed {seed} {runs}:", *violations, sep="\n  ", flush=True)
    print(f"seeds that break each law: {dict(broken)}")
    sys.exit(int(bool(broken)))
