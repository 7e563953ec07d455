"""Fast step-time estimates on a network topology, compared with the full simulation."""

from contextlib import suppress

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.analyses.search import layout_optimizer
from rehearsal.simulator.errors import Infeasible, RehearsalError
from rehearsal.simulator.output.html_page.html_report import predict_variants
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_switch
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.proposals import predict_proposal, resolve_proposal
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results import fast_step_estimate
from tests.oracles.plan_generator import generate_plan

SLOW_HOST = [{"link": ["host 13", "switch 3"], "factor": 0.1}]
CROSS_TRAFFIC = [{"from": 0, "to": 13, "rate": "50 Gbit/s"}]


def estimate_step(plan):
    return fast_step_estimate.estimate_step(freeze_plan(plan))


def measure_overlap(plan):
    return fast_step_estimate.measure_message_overlap(estimate_step(plan))


def predict_with(plan, **overrides):
    result = simulate(plan)
    return predict_proposal(result, resolve_proposal(result, overrides))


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
                "gpus_per_node": 8,
                "network": {"link": "infiniband-hdr", "nics_per_node": 2} | leaf_spine | network,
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
    assert estimate.plan == plan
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
    assert estimate_step(plan) is None
    assert not predict_with(plan, recompute="full").is_estimate


def test_small_clusters_are_simulated_instead_of_estimated():
    assert not predict_with(leaf_spine_plan(16), recompute="full").is_estimate
    assert predict_with(leaf_spine_plan(32), recompute="full").is_estimate


@pytest.mark.parametrize(
    "layout",
    [{"zero": 3, "shard": 128}, {"zero": 3, "expert": 8, "tensor": 8}],
    ids=["two streams", "a stream and the layers"],
)
def test_plan_with_contending_collectives_is_simulated_instead_of_estimated(layout):
    plan = leaf_spine_plan(32, layout, oversubscription=8).replace(overlap=True)
    assert measure_overlap(plan) > 0.05
    assert not predict_with(plan, recompute="full").is_estimate


@pytest.mark.parametrize(
    "change",
    [
        {"nodes": 64},
        {"tensor": 4},
        {"zero": 2},
        {"algorithm": "ring"},
        {"overlap": True},
        {"schedule": "gpipe"},
    ],
    ids=str,
)
def test_a_variant_with_other_traffic_is_simulated(change):
    plan = leaf_spine_plan(32)
    outcome = predict_with(plan, **change)
    assert not outcome.is_estimate
    assert outcome.step_time_s == simulate(plan.replace(change)).step_time_s


def test_an_estimate_that_misses_the_unchanged_plan_is_not_shown():
    # The estimate gives all stages the slowdown of the last, but only its layers have one.
    slow_host = [{"link": ["host 29", "switch 3"], "factor": 0.2}]
    plan = leaf_spine_plan(32, {"tensor": 8, "pipeline": 4, "expert": 8}, degraded=slow_host)
    assert measure_overlap(plan) < 0.05
    assert estimate_step(plan).step_time_s > 1.02 * simulate(plan).step_time_s
    assert not predict_with(plan, recompute="full").is_estimate


def test_an_estimate_is_scaled_to_the_simulation_of_the_unchanged_plan():
    plan = leaf_spine_plan(32, oversubscription=4)
    outcome = predict_with(plan, title="the same job")
    assert outcome.prediction.step_time_s != pytest.approx(outcome.step_time_s)
    assert outcome.step_time_s == pytest.approx(simulate(plan).step_time_s)


def test_html_report_marks_only_the_estimated_times(monkeypatch):
    monkeypatch.setattr("rehearsal.simulator.output.html_page.html_report._MAX_GRID_CELLS", 14)
    result = simulate(leaf_spine_plan(32))
    sensitivities, _, caveat = predict_variants(result)
    is_estimate = {each.label: each.is_estimate for each in sensitivities}
    assert (is_estimate["global batch size"], is_estimate["device"]) == (True, False)
    assert "estimates" in caveat
    assert "about −" in result.to_html()


@pytest.fixture(scope="module")
def search_result():
    keep = ["parallelism.context", "parallelism.expert", "parallelism.recompute"]
    return search(leaf_spine_plan(32, oversubscription=4), keep=keep, fresh=True)


def test_every_row_of_a_search_is_simulated(search_result):
    assert len(search_result.ranked) > 3
    for point in (*search_result.ranked, *search_result.risky):
        assert point.measures.step_time_s == simulate(point.plan).step_time_s
    assert not any(point.measures.is_estimate for point in search_result.points)


def test_an_interrupted_search_simulates_its_best_estimate(monkeypatch):
    record = layout_optimizer.SearchState.record

    def interrupt_at_third(state, layout, point):
        if len(state.points) == 2:
            raise KeyboardInterrupt
        return record(state, layout, point)

    monkeypatch.setattr(layout_optimizer.SearchState, "record", interrupt_at_third)
    result = search(leaf_spine_plan(8, oversubscription=4), fresh=True)
    assert result.is_interrupted
    assert result.ranked[0] is not result.own
    for point in result.ranked:
        assert point.measures.step_time_s == simulate(point.plan).step_time_s


def test_an_estimate_keeps_the_automatic_micro_batch_size():
    plan = leaf_spine_plan(4).replace({"batch.micro": None, "batch.global": 256})
    chosen = resolve_plan(plan).source
    assert chosen.batch.micro != plan.batch.micro
    assert estimate_step(chosen).job.plan.batch.micro == chosen.batch.micro


def test_pipeline_stages_that_share_nics_may_always_overlap():
    stages_on_one_node = {"tensor": 2, "pipeline": 4, "order": "tensor-pipeline-data"}
    assert measure_overlap(leaf_spine_plan(4, stages_on_one_node)) == 1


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
            if (estimate := estimate_step(plan)) and measure_overlap(plan) <= 0.05:
                # Both ignore contention. An estimate may be longer, because all stages get the
                # worst slowdown, or slightly shorter, because similar message sizes share one.
                uncontended_time = simulate(plan, engine="analytical").step_time_s
                assert estimate.step_time_s > 0.95 * uncontended_time, seed
                num_compared += 1
    assert num_compared > 30
