"""Sweeps over GPU counts and kinds obey their laws, and any plan can state its size with `gpus`."""

import tomllib
from random import Random

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from tests.oracles.parallelism_laws import check_seed, iter_reversed_efficiencies
from tests.oracles.plan_generator import generate_plan
from tests.oracles.simulator_access import is_benchmark, load


@pytest.mark.parametrize("first_seed", range(0, 40, 5))
def test_generated_sweeps_obey_the_laws(first_seed):
    outcomes = [*map(check_seed, range(first_seed, first_seed + 5))]

    assert [violation for _, violations in outcomes for violation in violations] == []
    assert any(point.is_feasible for sweep, _ in outcomes for point in sweep.points)


def test_the_law_finds_a_layout_that_is_compared_with_itself(monkeypatch):
    monkeypatch.setattr(Baselines, "find_baseline", lambda _, point, **__: point)
    plan = Plan(model="gpt2", vocabulary=50304, global_=8, device="a100", gpus_per_node=2)

    assert [*iter_reversed_efficiencies(scale(plan, {"gpus": [1, 2], "tensor": [1, 2]}))]


def restate(plan, rng):
    """Return the same job with `gpus` for its nodes, and with "all" for one of its sizes."""
    cluster = plan.cluster
    changes = {"cluster.gpus": cluster.num_devices, "parallelism.data": plan.parallelism.data}
    if cluster.nodes == 1 and not (cluster.topology_file or cluster.nvlink_domain):
        changes["cluster.gpus_per_node"] = 2 * cluster.gpus_per_node
    names = [n for n in ("tensor", "pipeline", "context") if getattr(plan.parallelism, n) > 1]
    return plan.replace(changes | {f"parallelism.{rng.choice(names or ['tensor'])}": "all"})


@pytest.mark.parametrize("first_seed", range(0, 120, 10))
def test_generated_plans_keep_their_prediction_with_derived_sizes(first_seed):
    for seed in range(first_seed, first_seed + 10):
        keys, _ = generate_plan(seed)
        if is_benchmark(keys):
            continue
        plan = load(keys)
        restated = restate(plan, Random(seed))
        before, after = simulate(plan), simulate(restated)

        assert after.step_time_s == before.step_time_s, seed
        assert after.memory_peak_bytes == before.memory_peak_bytes, seed
        assert Plan.from_mapping(tomllib.loads(str(restated))) == restated, seed
