"""A search on unequal nodes splits the work by speed, and names the fastest type alone."""

import tomllib
from contextlib import suppress
from functools import cache
from itertools import product

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.analyses.search.mixed_estimator import build_estimator
from rehearsal.simulator.analyses.search.parallel_layout import get_layout
from rehearsal.simulator.analyses.search.plan_editing import apply_layout_to_text
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.sections.value_types import RANK_ORDERS
from rehearsal.simulator.prediction.resolve import resolve_plan

TEXT = """[model]
name = "gpt2-large"
attention = "flash"

[batch]
global = 96
micro = 2

[parallelism]
zero = 1

[cluster]
gpus_per_node = 2
network = { link = "roce-100" }

[[cluster.groups]]
device = "rtx-4090"  # new
nodes = 1

[[cluster.groups]]
device = "rtx-3090"
nodes = 1
"""
PLAN = Plan(tomllib.loads(TEXT))
KEPT = ["tensor", "context", "micro", "recompute", "schedule", "zero"]
SLOW_NODE = {"device": "rtx-4090", "stragglers": [{"nodes": [0], "slowdown": 2}]}


@cache
def search_replicas():
    return search(PLAN, keep=[*KEPT, "pipeline"])


def find_best_time(plan):
    """Predict every layout that `KEPT` leaves, without any code of the search."""
    times = []
    for pp, order, stages, batch in product((1, 2, 4), RANK_ORDERS, ("layers", "time"), (0, 1)):
        changes = {"pipeline": pp, "order": order, "parallelism.balance": stages}
        with suppress(PlanError):
            result = simulate(plan.replace(changes | {"batch.balance": ("even", "time")[batch]}))
            if result.fits == "yes":
                times.append(result.step_time_s)
    return min(times)


@pytest.mark.parametrize("changes", [{}, SLOW_NODE], ids=["groups", "slow node"])
def test_winner_matches_a_brute_force_and_its_own_overrides(changes):
    plan = PLAN.replace(changes)
    result = search(plan, keep=KEPT)
    winner = result.ranked[0]
    time = winner.measures.step_time_s
    assert time <= 1.005 * find_best_time(plan)
    assert time < 0.85 * simulate(plan).step_time_s
    assert time == simulate(plan.replace(result.list_overrides(winner))).step_time_s
    assert (result.fastest_type is None) == bool(changes)


def test_every_output_shows_the_balanced_batch():
    result = search_replicas()
    assert result.rows[0]["batch.balance"] == "time"
    winner = result.to_json()["plans"][0]
    fast, _, slow, _ = winner["microbatches_per_replica"]
    assert winner["set"]["batch.balance"] == "time"
    assert fast > 1.5 * slow
    text = " ".join(result.text().split())
    assert "balanced step" in text
    assert f"the winner's replicas run {fast}, " in text
    assert search(PLAN, keep=[*KEPT, "pipeline"]).to_json()["plans"][0] == winner  # from the cache


def test_fastest_type_alone_is_what_its_overrides_give():
    result = search_replicas()
    alone = result.to_json()["fastest_type"]
    assert (alone["device"], alone["devices"]) == ("rtx-4090", 2)
    assert alone["step_time_s"] == simulate(PLAN.replace(alone["set"])).step_time_s
    assert " the 2 RTX-4090" in result.answer


@pytest.mark.parametrize("overrides", [{}, {"cluster.groups[1].nodes": 2}, {"cluster.nodes": 4}])
def test_written_plan_keeps_its_groups_and_has_the_balance(tmp_path, overrides):
    best = search_replicas().best.replace({"parallelism.data": None, **overrides})
    path = tmp_path / "best.toml"
    path.write_text(apply_layout_to_text(TEXT, best, overrides, path, path))
    tables = tomllib.loads(path.read_text())
    assert tables["batch"]["balance"] == "time"
    assert "nodes" not in tables["cluster"]
    assert "# new" in path.read_text()
    assert Plan.load(path).cluster.groups == best.cluster.groups


def test_library_without_uneven_batches_gets_uneven_stages():
    result = search(PLAN.replace(library="megatron-lm"), keep=KEPT)
    assert all(point.plan.batch.balance == "even" for point in result.ranked)
    assert not check_library_support(result.best)
    layers = result.to_json()["plans"][0]["layers_per_stage"]
    assert layers[0] > layers[-1] + 2


def test_kept_batch_balance_stays_even():
    result = search(PLAN, keep=[*KEPT, "pipeline", "batch.balance"])
    assert result.best.batch.balance == "even"


@pytest.mark.parametrize(
    "changes", [{}, {"device": "rtx-4090", "stragglers": [{"nodes": [1], "device": "rtx-3090"}]}]
)
def test_node_count_that_the_cluster_cannot_have_is_left_out(changes):
    plan = PLAN.replace(changes)
    result = search(plan, nodes=[1, 4], keep=[*KEPT, "pipeline"])
    assert result.best.cluster.nodes == 4
    assert result.left_out["node counts that contradict the groups or stragglers"] == 1
    alone = result.fastest_type
    assert alone.num_gpus == (6 if changes else 4)
    assert alone.point.measures.step_time_s == simulate(plan.replace(alone.overrides)).step_time_s


def build_space(plan):
    options = {"objective": "time", "pinned": frozenset(), "margin": 0.05, "limits": {}}
    request = SearchRequest(resolved=resolve_plan(plan), nodes=(2,), **options)
    return SearchSpace(request, 2)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"batch.balance": "time"},
        {"pipeline": 2, "stages": [24, 12]},
        {"pipeline": 2, "order": RANK_ORDERS[1], "batch.balance": "time"},
        {"pipeline": 2, "stages": [12, 24], **SLOW_NODE},
    ],
)
def test_estimate_is_close_to_the_prediction_and_above_its_bound(changes):
    plan = PLAN.replace(changes)
    estimator = build_estimator(build_space(plan))
    layout = get_layout(plan)
    time = estimator(layout).time
    assert time == pytest.approx(simulate(plan).step_time_s, rel=0.08)
    assert estimator.bound_time(layout) <= time


def test_stages_leave_a_fast_gpu_with_little_memory_no_more_than_it_holds():
    changes = {"model": "llama2-7b", "groups[1].device": "a100", "pipeline": 4, "micro": 1}
    plan = PLAN.replace(changes | {"sequence_length": 1024, "zero": 0})
    estimator = build_estimator(build_space(plan))
    limit = estimator.space.request.safe_memory_limit
    even = get_layout(plan)
    fitted = estimator.fit_stages(even)
    assert estimator(fitted).memory <= limit < estimator(even).memory
    assert simulate(plan.replace(stages=fitted.stages)).fits != "no"
