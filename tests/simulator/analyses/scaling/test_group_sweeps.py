"""Sweeps and comparisons of plans with `[[cluster.groups]]`."""

import pytest

from rehearsal import Plan, compare, scale, simulate
from rehearsal.simulator.analyses.exploring.controls import build_controls, read_values
from tests.simulator.reports import unwrap

KEY = "cluster.groups[1].nodes"
PLAN = Plan(
    model={"name": "gpt2-large", "attention": "flash"},
    batch={"global": 96, "micro": 2},
    cluster={
        "groups": [{"device": "rtx-4090", "nodes": 1}, {"device": "rtx-3090", "nodes": 1}],
        "gpus_per_node": 2,
        "network": {"link": "infiniband-hdr"},
    },
)
BALANCED = PLAN.replace({"batch.balance": "time"})


def test_sweep_from_zero_gives_what_each_override_gives():
    result = scale(PLAN.replace(data=4), {KEY: "0..2"})
    assert [point.devices for point in result.points] == [2, 4, 6]
    for nodes, row in enumerate(result.rows):
        assert row["step_time_s"] == simulate(PLAN.replace({KEY: nodes})).step_time_s
    assert result.rows[0]["step_time_s"] == simulate(PLAN, overrides={KEY: 0}).step_time_s
    assert result.answer.startswith("scaling: it is fastest with 2 nodes in groups[1], at 1.")
    assert not result.thresholds  # doubling one group does not double the job
    (option,) = (each for each in result.findings if each.kind == "option")
    assert (option.overrides, option.is_relevant) == ({"batch.balance": "time"}, True)
    assert simulate(option.apply()).step_time_s == pytest.approx(option.effect.step_time_s)


def test_efficiency_counts_a_slower_gpu_by_its_speed():
    result = scale(BALANCED, {KEY: [0, 1]})
    fast, slow = (
        simulate(PLAN.replace({f"groups[{other}].nodes": 0})).samples_per_s for other in (1, 0)
    )
    row = result.rows[1]
    assert row["efficiency"] == pytest.approx(row["samples_per_s"] / (fast + slow), rel=0.01)
    assert row["efficiency"] > 1.2 * row["speedup"] / 2
    assert row["efficiency_high"] <= 1
    assert "counts each GPU by the speed of its type" in unwrap(result.text())


def test_gpu_that_replaces_the_groups_keeps_the_price_of_its_group():
    plan = PLAN.replace({"groups[1].price": 9.0, "run.steps": 100})
    points = scale(plan, {"device": ["rtx-4090", "rtx-3090"]}).points
    assert [point.plan.run.price for point in points] == [None, 9.0]


def test_efficiency_at_one_size_is_relative_to_one_node_of_each_type():
    even, balanced = scale(PLAN, {"batch.balance": ["even", "time"]}).rows
    assert even["efficiency"] < 0.8 < balanced["efficiency"] < 1


def test_conclusion_says_that_slow_nodes_do_not_help():
    slow = PLAN.replace({"groups[0].device": "h100"})
    assert scale(slow, {KEY: [0, 1]}).answer.startswith(
        "verdict: more nodes in groups[1] do not help"
    )


def test_weak_scaling_follows_the_nodes_of_a_group():
    rows = scale(PLAN, {KEY: [0, 2]}, weak=True).rows
    assert [row["batch_global"] for row in rows] == [48, 144]


@pytest.mark.parametrize(("limit", "nodes"), [(1.001, 3), (2.0, None)])
def test_threshold_lies_between_the_swept_counts_of_a_group(limit, nodes):
    step = limit * simulate(BALANCED.replace({KEY: 3 if nodes else 0})).step_time_s
    result = scale(BALANCED, {KEY: [0, 5]}, within={"step": step})
    assert [threshold.value for threshold in result.thresholds] == ([nodes] if nodes else [])


def test_comparison_names_the_key_of_a_group():
    (difference,) = compare(PLAN, overrides={KEY: 0}).differences
    assert difference.values == {KEY: (1, 0)}


def test_comparison_with_a_uniform_cluster_has_one_difference_for_its_nodes():
    uniform = PLAN.replace({"cluster.device": "rtx-3090", "cluster.nodes": 3})
    assert len(compare(PLAN, uniform).differences) == 1


def test_explore_offers_each_group():
    values = read_values(PLAN, build_controls(PLAN)["Cluster"])
    assert (values[KEY], values["cluster.groups[1].device"]) == (1, "rtx-3090")
    assert "cluster.nodes" not in values
