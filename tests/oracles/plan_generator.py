"""Seeded generator of small, valid plans that combine the simulator's features.

A plan is a dict of dotted keys. It starts as a data-parallel job, and each feature then proposes
keys. A proposal that fails plan validation is dropped, so a combination is generated as soon as it
is supported. Rare features would seldom meet by chance, so the odd seeds take the pairs of major
features in turn, and draw plans until one has both. Fixed shares of the even seeds are training
on CPUs and similarity searches.
"""

from functools import partial
from itertools import combinations
from random import Random

from rehearsal import PlanError
from tests.oracles.base_plans import (
    draw_collective_plan,
    draw_cpu_plan,
    draw_similarity_search_plan,
    draw_training_plan,
)
from tests.oracles.plan_features import FEATURES
from tests.oracles.simulator_access import validate

COLLECTIVE_PROBABILITY = 0.12
CPU_PERIOD, SIMILARITY_SEARCH_PERIOD = 8, 48  # one of so many consecutive seeds is of that kind
BASE_PLANS = {
    "training": draw_training_plan,
    "collective": draw_collective_plan,
    "cpu": draw_cpu_plan,
}

# Their plans have every plan key; `key_coverage.py` chooses them.
COVERING_SEEDS = [
    6, 24, 26, 39, 40, 60, 73, 83, 86, 89, 93, 121, 165, 188, 189, 240, 251, 292, 353, 412, 413,
    420, 434, 460, 472, 521, 524, 552, 578, 581, 611, 711, 717, 731, 749, 762, 769, 792, 793, 805,
    841, 853, 861, 889, 907, 985, 1039, 1056, 1138,
]  # fmt: skip

MAX_ATTEMPTS = 60  # to draw a plan with a pair of features
MIN_MAJOR_PROBABILITY = 0.25  # of the other major features in such a plan

MAJOR_FEATURES = """tensor pipeline context expert_parallel scheme parameter_server lora compression
    zero offload topology node_graph mixed_nodes nvl72 objective sites rl_objective
    topology_file""".split()  # noqa: SIM905
PREREQUISITES = {"expert_parallel": "experts"}
# Alternatives, and combinations that plan validation refuses.
IMPOSSIBLE_PAIRS = [
    {"scheme", "parameter_server"},
    {"node_graph", "topology_file"},
    {"objective", "rl_objective"},
    {"nvl72", "mixed_nodes"},
    {"nvl72", "topology_file"},
    {"expert_parallel", "parameter_server"},
    {"expert_parallel", "compression"},
    {"zero", "parameter_server"},
    {"rl_objective", "scheme"},
    {"rl_objective", "parameter_server"},
    {"rl_objective", "mixed_nodes"},
]
MAJOR_PAIRS = [
    pair for pair in combinations(MAJOR_FEATURES, 2) if set(pair) not in IMPOSSIBLE_PAIRS
]


def generate_plan(seed, num_features=None):
    """Return the random plan of a seed and the names of the features that it enables.

    With `num_features`, the plan is for GPUs, no pair is required, and features that were appended
    later do not change it.
    """
    if num_features is not None:
        return _draw_plan(seed, FEATURES[:num_features])
    if seed % CPU_PERIOD == CPU_PERIOD - 2:
        return _draw_plan(seed, FEATURES, kind="cpu")
    if seed % SIMILARITY_SEARCH_PERIOD == SIMILARITY_SEARCH_PERIOD - 4:
        return draw_similarity_search_plan(Random(seed)), []
    if seed % 2 == 0:
        return _draw_plan(seed, FEATURES)
    pair = MAJOR_PAIRS[seed // 2 % len(MAJOR_PAIRS)]
    return draw_plan_with(pair, seed) or _draw_plan(seed, FEATURES)


def draw_plan_with(names, seed):
    """Return a training plan that has the named features, as `generate_plan` does, or None."""
    required = {*names, *(PREREQUISITES[name] for name in names if name in PREREQUISITES)}
    required_features = [entry for entry in FEATURES if entry.propose.__name__ in required]
    for attempt in range(MAX_ATTEMPTS):
        # Most attempts fail on the required features alone, which are cheaper to validate.
        draw = partial(_draw_plan, f"{seed} {attempt}", required=required)
        if draw(required_features) and (drawn := draw(FEATURES)):
            return drawn
    return None


def _draw_plan(seed, features, required=(), kind="training"):
    """Return a plan and the names of its features; None if it cannot have a `required` one."""
    rng = Random(seed)
    if kind == "training" and rng.random() < COLLECTIVE_PROBABILITY and not required:
        kind = "collective"
    plan = BASE_PLANS[kind](rng)
    feature_names = []
    for propose, probability, kinds in features:
        name = propose.__name__
        # The function's name seeds its stream, so renaming a feature changes the plans.
        rng = Random(f"{seed} {name}")
        floor = MIN_MAJOR_PROBABILITY if required and name in MAJOR_FEATURES else 0
        if required and name in PREREQUISITES.values():
            floor = 2 * MIN_MAJOR_PROBABILITY
        is_drawn = rng.random() < max(probability, floor) and kind in kinds
        if name not in required and (not is_drawn or _excludes_any(name, required)):
            continue
        keys = propose(rng, plan)
        if keys and is_valid_plan(proposed := _without_none(plan | keys)):
            plan = proposed
            feature_names.append(name)
        elif name in required:
            return None
    return plan, feature_names


def _excludes_any(name, others):
    return any({name, other} in IMPOSSIBLE_PAIRS for other in others)


def is_valid_plan(plan):
    try:
        validate(plan)
    except PlanError:
        return False
    except Exception:  # noqa: BLE001 - keep the plan, so that the checker reports it
        return True
    return True


def _without_none(plan):
    return {key: value for key, value in plan.items() if value is not None}
