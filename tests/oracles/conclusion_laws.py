"""Generate comparisons of two plans, and check what their conclusions rest on.

No range has an impossible end. A default that moves the first row by a quarter has a column or a
finding, which is on the screen if the move is beyond that row's range. The bounds come from the
drawn change and from `network_bounds.py`, the effects from single predictions.

Usage: python -m tests.oracles.conclusion_laws FIRST STOP
"""

# ruff: noqa: T201 - a script

import sys
from collections import Counter
from math import inf, isclose
from random import Random

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.prediction.intervals.ratio_bounds import bound_speedup
from tests.oracles.arguments import parse_seeds
from tests.oracles.network_bounds import lower_bound_seconds
from tests.oracles.network_laws import NetworkCase
from tests.oracles.network_plans import generate_network_plan

SLACK = 1.0501
BANDWIDTH = "cluster.network.bandwidth"


def draw_job(rng):
    """Return a plan as users write it, which leaves most keys to their defaults."""
    plan = {"model.name": rng.choice(["gpt2", "llama3.2-1b", "qwen3-4b", "resnet50", "vgg16"])}
    if plan["model.name"] in {"llama3.2-1b", "qwen3-4b"}:
        plan |= {"model.layers": 4, "model.sequence_length": rng.choice([512, 4096])}
    nodes, gpus = rng.choice([2, 4, 8]), rng.choice([1, 2, 8])
    links = [None, "ethernet-10", "ethernet-100", "roce-25", "infiniband-hdr"]
    plan |= {
        "batch.global": nodes * gpus * rng.choice([1, 4, 16]),
        "training.library": rng.choice([None, "ddp", "ddp", "torchtitan", "deepspeed"]),
        "cluster.device": rng.choice(["a100", "h100", "l40s"]),
        "cluster.nodes": nodes,
        "cluster.gpus_per_node": gpus,
        "cluster.network.link": rng.choice(links),
    }
    return {key: value for key, value in plan.items() if value is not None}


def draw_change(rng):
    """Return further keys, the swept values, and the highest speedup of the second row."""
    factor, rate = rng.choice([2, 2, 4]), rng.choice([1, 10, 50])
    rates = [f"{rate} Gbit/s", f"{factor * rate} Gbit/s"]
    sites = {"cluster.sites": {"count": 2, "bandwidth": "10 Gbit/s", "latency": "5 ms"}}
    scheme = rng.choice(["local-sgd", "diloco"])
    return rng.choice(
        [
            ({}, {BANDWIDTH: rates}, factor),
            ({"scheme": rng.choice(["parameter-server", "gossip"])}, {BANDWIDTH: rates}, factor),
            ({}, {"nics_per_node": [1, 2]}, 2),
            ({"nics_per_node": 1}, {"link": ["ethernet-25", "ethernet-100"]}, 4),
            (sites, {"sites.bandwidth": rates}, factor),
            (sites, {"sites.latency": [f"{factor} ms", "1 ms"]}, factor),
            ({"scheme": scheme}, {"period": [4, 4 * factor]}, factor),
            (
                {"overlap": False, "zero": 0},
                {"scheme": ["all-reduce", scheme], "period": [16]},
                inf,
            ),
        ]
    )


def generate_comparison(seed):
    """Return a sweep of two rows, the highest speedup, and a bound on the first row's time.

    Every fourth seed has a network-bound plan on a graph.
    """
    if seed % 4 == 3:
        case = NetworkCase(generate_network_plan(seed)[0], folder=None)
        rate = case.plan[BANDWIDTH]
        sweep = scale(Plan(case.plan), {BANDWIDTH: [rate, rate.replace("1", "2")]})
        return sweep, 2, lower_bound_seconds(case.plan, case.settings, case.graph)
    rng = Random(f"{seed} conclusion")
    while True:
        keys, over, highest = draw_change(rng)
        try:
            sweep = scale(Plan(draw_job(rng)).replace(keys), over)
        except RehearsalError:
            continue
        if all(point.is_feasible for point in sweep.points):
            return sweep, highest, bound_by_hand(sweep.points[0].plan)


def bound_by_hand(plan):
    """Return the time in which a node's NICs can send its share of an all-reduce of gradients."""
    if plan.simulates_workers:
        return 0.0
    cluster = plan.build_cluster()
    is_fp32 = plan.training.gradient_precision == "fp32" and not plan.parallelism.zero
    is_fp32 &= plan.synchronization.scheme == "all-reduce"  # a pull may have 16 bits
    size = plan.build_model().parameters * (4 if is_fp32 else 2)
    sent = 2 * size * (cluster.num_nodes - 1) / cluster.num_nodes
    return sent / (cluster.nics_per_node * cluster.network.bandwidth)


def iter_impossible_ends(sweep, highest, least_time):
    first, second = sweep.rows
    if second["speedup_low"] < min(1, second["speedup"]) / SLACK:
        yield f"impossible end: a speedup of {second['speedup_low']:.3f}"
    if second["speedup_high"] > max(highest, second["speedup"]) * SLACK:
        yield f"impossible end: a speedup of {second['speedup_high']:.3f}"
    # A range ignores bounds that its own prediction breaks, so inverted ones would not show in it.
    lowest, most = bound_speedup(*(point.plan for point in sweep.points))
    if most <= 1 or 0 < lowest < 1:
        yield f"impossible end: the keys bound a gain by {lowest:.3g} and {most:.3g}"
    if first["interval_low_s"] < least_time / SLACK:
        yield f"impossible end: {first['interval_low_s']:.4g} s for {least_time:.4g} s of bytes"


def iter_hidden_defaults(sweep):
    plan = sweep.points[0].plan.replace()
    result = simulate(plan)
    first = sweep.rows[0]
    columns = {canonical_key(key) for key in first}
    for each in result.assumptions:
        if each.alternative is None or each.key in columns:
            continue
        time = simulate(plan.replace(each.alternative)).step_time_s
        ratio = time / result.step_time_s
        if abs(ratio - 1) < 0.25:
            continue
        findings = [finding for finding in sweep.findings if finding.key == each.key]
        is_in_range = first["interval_low_s"] <= time <= first["interval_high_s"]
        if not any(finding.is_relevant or is_in_range for finding in findings):
            yield f"hidden default: {each.alternative} takes {ratio:.2f} times as long"
        for finding in findings:
            effect = finding.effect
            is_of_first = finding.rows == (0,) and finding.overrides == each.alternative
            is_exact = is_of_first and effect and not effect.is_estimate
            if is_exact and not isclose(effect.step_time_s or time, time, rel_tol=1e-6):
                yield f"false effect: {each.alternative} takes {time:.4g} s, not {effect}"


def check_seed(seed):
    """Return a generated sweep, and the ways in which it breaks the laws."""
    sweep, highest, least_time = generate_comparison(seed)
    return sweep, [*iter_impossible_ends(sweep, highest, least_time), *iter_hidden_defaults(sweep)]


if __name__ == "__main__":
    counts = Counter()
    for seed in parse_seeds(__doc__):
        result, violations = check_seed(seed)
        counts.update({violation.partition(":")[0] for violation in violations})
        if violations:
            print(f"seed {seed}: {violations}\n{result.text()}\n", flush=True)
    print(f"comparisons that break a law: {dict(counts)}")
    sys.exit(int(counts.total() > 0))
