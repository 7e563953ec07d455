"""Estimates on a graph, which the HTML report uses, against the full simulation."""

from contextlib import suppress

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.errors import Infeasible, RehearsalError
from rehearsal.simulator.output.page.variants import variant_method, variants_of
from rehearsal.simulator.planning.ideal_switch import on_a_switch
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.results import estimated_step
from rehearsal.simulator.prediction.sweeping.measuring import Estimate, measured
from rehearsal.topologies.units import format_quantity
from tests.oracles.generator import generate

SLOW_HOST = [{"link": ["host 13", "switch 3"], "factor": 0.1}]
CROSS_TRAFFIC = [{"from": 0, "to": 13, "rate": "50 Gbit/s"}]


def estimate_step(plan):
    return estimated_step.estimate_step(plan, Estimate().max_overlap)


def plan_on(nodes=16, parallelism=None, **network):
    leaf_spine = {"topology": "leaf-spine", "leaves": 4, "spines": 2}
    return Plan.from_mapping(
        {
            "model": {"name": "mixtral-8x7b", "layers": 4},
            "batch": {"global": 8 * nodes, "micro": 1},
            "parallelism": parallelism or {"tensor": 8, "pipeline": 2, "zero": 1},
            "synchronization": {"overlap": False},
            "cluster": {
                "device": "h100",
                "nodes": nodes,
                "devices_per_node": 8,
                "network": {"link": "infiniband-hdr", "adapters_per_node": 2}
                | leaf_spine
                | network,
            },
        }
    )


@pytest.mark.parametrize(
    "network",
    [
        {"oversubscription": 16},
        {"oversubscription": 8, "multipath": "hashed"},
        {"degraded": SLOW_HOST},
    ],
    ids=["oversubscribed", "hashed", "degraded"],
)
def test_an_estimate_shows_what_the_graph_costs(network):
    plan = plan_on(parallelism={"tensor": 8, "zero": 1}, **network)
    full, estimate = simulate(plan), estimate_step(plan)
    assert full.step_time_s > 1.1 * simulate(on_a_switch(plan)).step_time_s
    assert estimate.routed is None
    assert estimate.step_time_s == pytest.approx(full.step_time_s, rel=0.01)
    assert estimate.memory_peak_bytes == full.memory_peak_bytes


def test_a_degraded_cable_of_the_last_stage_is_found():
    healthy, degraded = plan_on(64), plan_on(64, degraded=[
        {"link": ["host 61", "switch 3"], "factor": 0.05}
    ])  # fmt: skip
    assert estimate_step(degraded).step_time_s > 1.5 * estimate_step(healthy).step_time_s


def test_a_partitioned_network_is_infeasible():
    with pytest.raises(Infeasible):
        estimate_step(plan_on(failed=[["host 13", "switch 3"]]))


def test_cross_traffic_is_simulated_in_full():
    plan = plan_on(32).replace({"cluster.background": CROSS_TRAFFIC})
    result = simulate(plan)
    assert estimate_step(plan) is None
    assert variant_method(result) == "event"


def test_small_clusters_are_simulated_in_full():
    assert variant_method(simulate(plan_on(16))) == "event"


def test_a_plan_whose_collectives_contend_is_simulated_in_full():
    hybrid = {"zero": 3, "shard": 128}
    plan = plan_on(32, hybrid, oversubscription=8)
    result = simulate(plan.replace({"synchronization.overlap": True}))
    assert estimate_step(result.plan) is None
    assert measured(result.plan, Estimate(1.04)).step_time_s == result.step_time_s
    assert variant_method(result) == "event"


def test_the_page_says_that_variants_are_estimates(monkeypatch):
    monkeypatch.setattr("rehearsal.simulator.output.page.variants._MOST_CELLS", 4)
    result = simulate(plan_on(32))
    assert "estimates" in variants_of(result).caveat
    assert variants_of(result).caveat in result.to_html()


def test_variants_keep_the_contention_of_the_plan(monkeypatch):
    monkeypatch.setattr("rehearsal.simulator.output.page.variants._MOST_CELLS", 4)
    plan = plan_on(32, {"tensor": 2, "pipeline": 4, "expert": 8, "zero": 1})
    plan = plan.replace({"synchronization.overlap": True, "model.layers": 32})
    result = simulate(plan.replace({"cluster.network.multipath": "hashed"}))
    correction = variant_method(result).correction
    assert correction > 1.01
    twice = estimate_step(result.plan.replace({"cluster.nodes": 64})).step_time_s
    assert variants_of(result).grid.cells[2][0] == format_quantity(correction * twice, "s")


@pytest.fixture(scope="module")
def searched():
    keep = ["parallelism.context", "parallelism.expert", "parallelism.recompute"]
    return search(plan_on(32, oversubscription=4), keep=keep, fresh=True)


def test_the_best_layout_of_a_search_is_simulated_in_full(searched):
    best = searched.ranked[0].measures
    assert not best.is_estimate
    assert best.step_time_s == simulate(searched.best).step_time_s


def test_a_search_marks_its_estimates(searched):
    estimates = [point for point in searched.ranked if point.measures.is_estimate]
    assert estimates
    for point in estimates:
        time = point.measures.step_time_s
        assert f"~{format_quantity(time, 's')}" in searched.text()
        assert time == pytest.approx(simulate(point.plan).step_time_s, rel=0.1)
    assert "~ Estimate" in searched.answer
    for rows in (searched.rows, searched.to_json()["plans"]):
        assert sum(row["is_estimate"] for row in rows) == len(estimates)


def test_the_first_change_is_simulated_in_full(searched):
    change = searched.first_change
    assert change.measures.step_time_s == simulate(change.plan).step_time_s


def test_an_estimate_keeps_the_automatic_micro_batch_size():
    plan = plan_on(4).replace({"batch.micro": None, "batch.global": 256})
    chosen = with_micro_batches(plan)
    assert chosen.batch.micro != plan.batch.micro
    assert estimate_step(chosen).job.plan.batch.micro == chosen.batch.micro


def test_stages_that_share_nics_are_simulated_in_full():
    near = {"tensor": 2, "pipeline": 4, "order": "tensor-pipeline-data"}
    assert estimate_step(plan_on(4, near)) is None


@pytest.mark.slow
def test_estimates_of_generated_plans_are_not_below_the_longest_path():
    compared = 0
    for seed in range(500):
        keys, _ = generate(seed)
        if "cluster.network.topology" not in keys or "batch.global" not in keys:
            continue
        with suppress(RehearsalError):
            plan = with_micro_batches(Plan.from_mapping({}, keys))
            if estimate := estimate_step(plan):
                # Both ignore contention. An estimate may be longer, as all stages get
                # the worst slowdown, or a little shorter, as near sizes share one.
                alone = simulate(plan, engine="analytical").step_time_s
                assert estimate.step_time_s > 0.95 * alone, seed
                compared += 1
    assert compared > 30
