"""Fast step-time estimates on a network topology, compared with the full simulation."""

from contextlib import suppress

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.errors import Infeasible, RehearsalError
from rehearsal.simulator.output.page.html_report import choose_variant_method, predict_variants
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_switch
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results import fast_step_estimate
from rehearsal.simulator.prediction.sweeping.methods import FastEstimate, predict_metrics
from rehearsal.topologies.units import format_quantity
from tests.oracles.plan_generator import generate_plan

SLOW_HOST = [{"link": ["host 13", "switch 3"], "factor": 0.1}]
CROSS_TRAFFIC = [{"from": 0, "to": 13, "rate": "50 Gbit/s"}]


def estimate_step(plan):
    return fast_step_estimate.estimate_step(freeze_plan(plan), FastEstimate().max_overlap)


def leaf_spine_plan(nodes=16, parallelism=None, **network):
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
        {"oversubscription": 8, "multipath": "hashed", "seed": 0},
        {"degraded": SLOW_HOST},
    ],
    ids=["oversubscribed", "hashed", "degraded"],
)
def test_fast_estimate_matches_simulated_step_time_on_congested_network(network):
    plan = leaf_spine_plan(parallelism={"tensor": 8, "zero": 1}, **network)
    full, estimate = simulate(plan), estimate_step(plan)
    assert full.step_time_s > 1.1 * simulate(with_ideal_switch(plan)).step_time_s
    assert estimate.routed is None
    assert estimate.step_time_s == pytest.approx(full.step_time_s, rel=0.01)
    assert estimate.memory_peak_bytes == full.memory_peak_bytes


def test_degraded_link_of_last_pipeline_stage_raises_estimated_step_time():
    healthy, degraded = leaf_spine_plan(64), leaf_spine_plan(64, degraded=[
        {"link": ["host 61", "switch 3"], "factor": 0.05}
    ])  # fmt: skip
    assert estimate_step(degraded).step_time_s > 1.5 * estimate_step(healthy).step_time_s


def test_fast_estimate_on_partitioned_network_raises_infeasible():
    with pytest.raises(Infeasible):
        estimate_step(leaf_spine_plan(failed=[["host 13", "switch 3"]]))


def test_plan_with_background_traffic_is_simulated_instead_of_estimated():
    plan = leaf_spine_plan(32).replace({"cluster.background": CROSS_TRAFFIC})
    result = simulate(plan)
    assert estimate_step(plan) is None
    assert choose_variant_method(result) == "event"


def test_small_clusters_are_simulated_instead_of_estimated():
    assert choose_variant_method(simulate(leaf_spine_plan(16))) == "event"


def test_plan_with_contending_collectives_is_simulated_instead_of_estimated():
    hybrid = {"zero": 3, "shard": 128}
    plan = leaf_spine_plan(32, hybrid, oversubscription=8)
    result = simulate(plan.replace({"synchronization.overlap": True}))
    assert estimate_step(result.plan) is None
    assert (
        predict_metrics(freeze_plan(result.plan), FastEstimate(1.04)).step_time_s
        == result.step_time_s
    )
    assert choose_variant_method(result) == "event"


def test_html_report_marks_what_if_step_times_as_estimates(monkeypatch):
    monkeypatch.setattr("rehearsal.simulator.output.page.html_report._MAX_GRID_CELLS", 4)
    result = simulate(leaf_spine_plan(32))
    assert "estimates" in predict_variants(result).caveat
    assert predict_variants(result).caveat in result.to_html()


def test_what_if_estimates_are_scaled_by_contention_in_the_base_plan(monkeypatch):
    monkeypatch.setattr("rehearsal.simulator.output.page.html_report._MAX_GRID_CELLS", 4)
    plan = leaf_spine_plan(32, {"tensor": 2, "pipeline": 4, "expert": 8, "zero": 1})
    plan = plan.replace({"synchronization.overlap": True, "model.layers": 32})
    result = simulate(plan.replace({"cluster.network.multipath": "hashed"}))
    correction = choose_variant_method(result).correction
    assert correction > 1.01
    doubled_cluster_time = estimate_step(result.plan.replace({"cluster.nodes": 64})).step_time_s
    assert predict_variants(result).grid.cells[2][0] == format_quantity(
        correction * doubled_cluster_time, "s"
    )


@pytest.fixture(scope="module")
def search_result():
    keep = ["parallelism.context", "parallelism.expert", "parallelism.recompute"]
    return search(leaf_spine_plan(32, oversubscription=4), keep=keep, fresh=True)


def test_best_search_result_is_simulated_instead_of_estimated(search_result):
    best = search_result.ranked[0].measures
    assert not best.is_estimate
    assert best.step_time_s == simulate(search_result.best).step_time_s


def test_search_output_marks_step_times_that_are_only_estimated(search_result):
    estimates = [point for point in search_result.ranked if point.measures.is_estimate]
    assert estimates
    for point in estimates:
        time = point.measures.step_time_s
        assert f"about {format_quantity(time, 's')}" in search_result.text(explain=True)
        # An estimate omits only contention, which delays the sends of zero-bubble pipelines most.
        assert 0.85 <= time / simulate(point.plan).step_time_s <= 1.001
    assert " about " in search_result.text()
    for result_rows in (search_result.rows, search_result.to_json()["plans"]):
        assert sum(row["is_estimate"] for row in result_rows) == len(estimates)


def test_first_change_recommended_by_search_is_simulated_instead_of_estimated(search_result):
    change = search_result.first_change
    assert change.measures.step_time_s == simulate(change.plan).step_time_s


def test_an_estimate_keeps_the_automatic_micro_batch_size():
    plan = leaf_spine_plan(4).replace({"batch.micro": None, "batch.global": 256})
    chosen = resolve_plan(plan).source
    assert chosen.batch.micro != plan.batch.micro
    assert estimate_step(chosen).job.plan.batch.micro == chosen.batch.micro


def test_pipeline_stages_that_share_nics_get_no_fast_estimate():
    stages_on_one_node = {"tensor": 2, "pipeline": 4, "order": "tensor-pipeline-data"}
    assert estimate_step(leaf_spine_plan(4, stages_on_one_node)) is None


def test_fast_estimate_of_random_plans_is_not_far_below_analytical_step_time():
    num_compared = 0
    for seed in range(500):
        overrides, _ = generate_plan(seed)
        if "cluster.network.topology" not in overrides or "batch.global" not in overrides:
            continue
        if overrides.get("cluster.network.multipath") == "hashed":
            overrides.setdefault("cluster.network.seed", 0)  # or each would draw its own hashes
        with suppress(RehearsalError):
            plan = resolve_plan(Plan.from_mapping({}, overrides)).source
            if estimate := estimate_step(plan):
                # Both ignore contention. An estimate may be longer, because all stages get the
                # worst slowdown, or slightly shorter, because similar message sizes share one.
                uncontended_time = simulate(plan, engine="analytical").step_time_s
                assert estimate.step_time_s > 0.95 * uncontended_time, seed
                num_compared += 1
    assert num_compared > 30
