"""A search says when its winner needs a tuned fabric, and names a layout that does not."""

import json

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.prediction.intervals.shared_fabric import shared_fabric_variant
from rehearsal.simulator.prediction.resolve import resolve_plan

KEEP = ["tensor", "pipeline", "context", "recompute", "micro"]
PLAN = {
    "model": {"name": "llama3-8b", "sequence_length": 4096},
    "batch": {"global": 512, "micro": 1},
    "parallelism": {"zero": 3, "recompute": "none"},
    "cluster": {"device": "h100", "nodes": 16, "gpus_per_node": 8},
}


def on_shared_fabric(plan):
    resolved = resolve_plan(plan)
    variant = shared_fabric_variant(resolved.cluster, resolved.built_cluster, resolved.profile)
    return variant.apply(plan)


@pytest.fixture(scope="module")
def result():
    return search(PLAN, keep=KEEP)


def test_reported_times_are_those_of_the_named_layouts(result):
    found = json.loads(json.dumps(result.to_json()))["shared_fabric"]
    robust = Plan.from_mapping(PLAN).replace(found["robust_set"])
    plans = [result.best, robust, on_shared_fabric(robust), on_shared_fabric(result.best)]
    times = [simulate(plan).step_time_s for plan in plans]
    assert found["needs_tuned_fabric"]
    assert times == sorted(times)
    keys = ("robust_step_time_s", "robust_shared_fabric_step_time_s", "shared_fabric_step_time_s")
    assert [found[key] for key in keys] == pytest.approx(times[1:])


def test_named_layout_is_the_winner_of_a_search_that_states_the_shared_fabric(result):
    stated = search(on_shared_fabric(Plan.from_mapping(PLAN)), keep=KEEP)
    best_time = stated.ranked[0].measures.step_time_s
    assert result.rows[0]["robust_shared_fabric_step_time_s"] == pytest.approx(best_time, rel=0.01)
    assert stated.fabric is None
    assert "tuned fabric" not in stated.text()


def test_every_format_names_the_layout_also_from_the_cache(result):
    cached = search(PLAN, keep=KEEP)
    assert cached.rows == result.rows
    winner, second, *_ = cached.rows
    assert second["robust_layout"] is None
    for text in (cached.answer, " ".join(cached.text().split()), cached._repr_html_()):
        assert "needs a tuned fabric" in text
        assert winner["robust_layout"].partition(",")[0] in text
    assert "cluster.network.bus_bandwidth" in cached.text(explain=True)


def test_layout_that_hides_its_traffic_gets_no_warning():
    hidden = search(PLAN, keep=KEEP, overrides={"nodes": 2})
    assert hidden.rows[0]["needs_tuned_fabric"] is False
    assert "tuned fabric" not in hidden.answer


def test_hardware_search_names_the_cluster_that_wins_on_a_shared_fabric():
    offers = {("nodes", "nics_per_node"): [(32, 8), (64, 4)]}
    clusters = search(PLAN, keep=[*KEEP, "zero", "shard"], over=offers)
    assert clusters.best_settings["cluster.nodes"] == 64
    assert "on a shared one, 32 nodes, 8 NICs per node is best" in clusters.answer


def test_hardware_search_reports_the_fabric_of_each_cluster(result):
    clusters = search(PLAN, keep=KEEP, over={"nodes": [2, 16]})
    assert [row["needs_tuned_fabric"] for row in clusters.rows] == [False, True]
    assert result.rows[0]["robust_layout"].partition(",")[0] in clusters.answer
