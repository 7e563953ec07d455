"""A search over `model.parameters` finds the largest model within the limits."""

from __future__ import annotations

from functools import cache

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.analyses.search.model_sizes import is_too_large

JOB = {"global_": 16, "sequence_length": 1024, "tokens_per_parameter": 20, "price": 2}
PLAN = Plan(model="llama3.2-1b", device="h100", gpus_per_node=2, library="fsdp", **JOB)
SIZES = {"parameters": [0.5e9, 1e9, 2e9, 4e9]}
MAX_COST = 600


@cache
def search_sizes():
    return search(PLAN, over=SIZES, within={"cost": MAX_COST})


def test_the_winner_is_the_model_at_the_threshold():
    result = search_sizes()
    (threshold,) = result.thresholds
    assert 1e9 < threshold.value < 2e9
    assert result.best.model.parameters == threshold.value
    assert simulate(result.best).cost_usd <= MAX_COST
    larger = PLAN.replace(parameters=1.03 * threshold.value)
    assert search(larger, within={"cost": MAX_COST}).best is None


def test_the_answer_has_one_threshold_and_the_figures_at_it():
    result = search_sizes()
    shown = [finding for finding in result.findings if finding.is_relevant]
    assert [finding.kind for finding in shown].count("threshold") == 1
    (best,) = (finding for finding in shown if finding.kind == "best")
    winner = simulate(result.best)
    assert best.overrides["model.parameters"] == result.best.model.parameters
    assert best.figures["cost_usd"] == pytest.approx(winner.cost_usd)
    assert best.figures["duration_s"] == pytest.approx(winner.duration_s)
    assert not result.equal  # a smaller model is no rival
    assert result.text().startswith("llama3.2-1b on 2 H100 by model size")


def test_sizes_far_beyond_a_miss_are_not_searched():
    result = search_sizes()
    assert [row.excluded for row in result.results] == ["", "", "over cost", "too large"]
    assert [row["parameters"] for row in result.rows] == pytest.approx([0.5e9, 1e9, 2e9], rel=0.02)
    assert "invalid" not in result.text()


def test_only_a_much_larger_model_on_the_same_cluster_is_too_large():
    failed = [{"plan": "a", "model.parameters": 8e9}]
    assert is_too_large({"plan": "a", "model.parameters": 16e9}, failed)
    assert not is_too_large({"plan": "a", "model.parameters": 9e9}, failed)
    assert not is_too_large({"plan": "b", "model.parameters": 16e9}, failed)


def test_the_largest_model_may_use_any_of_the_node_counts():
    limits = {"days": 3}
    on_one, on_any = (search(PLAN, over=SIZES, nodes=n, within=limits) for n in ([1], [1, 2]))
    assert [each.key for each in on_any.thresholds] == ["model.parameters"]
    assert on_any.best.cluster.nodes == 2
    assert on_any.best.model.parameters > on_one.best.model.parameters


def test_of_two_offers_the_one_with_the_larger_model_wins():
    offers = [PLAN.replace(title="dear"), PLAN.replace(title="cheap", price=1)]
    result = search(offers, over=SIZES, within={"cost": MAX_COST})
    sizes = {each.at["plan"]: each.value for each in result.thresholds}
    assert sizes["dear"] == search_sizes().thresholds[0].value < sizes["cheap"]
    assert result.best_settings == {"plan": "cheap", "model.parameters": sizes["cheap"]}
