"""A random topology without a seed is a typical draw, and its ranges cover the others."""

import pickle
import tomllib
from statistics import median_high

import pytest

from rehearsal import Plan, compare, scale, search, simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.planning.network.typical_random_graph import NUM_DRAWS, SEED_KEY
from rehearsal.simulator.prediction import proposals
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.intervals.draw_range import choose_cluster_draws
from rehearsal.simulator.prediction.sweeping.ratio_range import speedup_range
from tests.simulator.small_graph_jobs import collective_plan, training_plan

TOPOLOGY = "cluster.network.topology"
CUSTOM = {"synchronization.algorithm": "fastest"}  # NCCL's one ring is as fast on almost any draw
EXPERTS = {"family": "llama", "experts": 8, "top_k": 2, "feed_forward": 512, "expert": 8}


def list_cables(plan):
    network = build_routed_network(plan.cluster).network
    return {*zip(network.source[::2].tolist(), network.target[::2].tolist(), strict=True)}


def list_draws(plan):
    return [plan.replace({SEED_KEY: seed}) for seed in range(NUM_DRAWS)]


@pytest.mark.parametrize(
    "changes", [CUSTOM, EXPERTS | CUSTOM, {"scheme": "gossip"}, {"scheme": "parameter-server"}]
)
def test_a_step_is_near_the_median_draw_and_its_range_covers_all(changes):
    plan = training_plan(changes, topology="random")
    result, times = simulate(plan), [simulate(draw).step_time_s for draw in list_draws(plan)]
    assert result.step_time_s == pytest.approx(median_high(times), rel=0.15)
    assert result.interval_s[0] < min(times) < max(times) < result.interval_s[1]


@pytest.mark.parametrize("network", [{"topology": "random"}, {"topology": "random", "degree": 3}])
def test_a_collective_is_near_the_median_draw_and_its_range_covers_all(network):
    plan = collective_plan(nodes=12, **network)
    result, times = (
        predict_collective(plan),
        [predict_collective(d).time_s for d in list_draws(plan)],
    )
    assert result.time_s == pytest.approx(median_high(times), rel=0.15)
    low, high = result.uncertainty.interval.times(result.time_s)
    assert low < min(times) < max(times) < high


@pytest.mark.parametrize("topology", ["random", "random-regular"])
def test_stating_the_named_seed_gives_the_same_step_and_a_narrower_range(topology):
    plan = training_plan(EXPERTS, topology=topology)
    result = simulate(plan)
    assumptions = result.to_json(assumptions=True)["assumptions"]
    (seed,) = (each["value"] for each in assumptions if each["key"] == SEED_KEY)
    assert f"seed = {seed}" in result.text()
    assert "16 random draws take about" in result.text()
    stated = simulate(plan.replace({SEED_KEY: seed}))
    assert stated.step_time_s == result.step_time_s
    assert stated.interval_s[1] < result.interval_s[1]
    assert "random draws" not in stated.text()
    assert not [note for note in stated.notes if SEED_KEY in note]


def test_an_open_seed_stays_open_and_differs_from_a_stated_one():
    plan = training_plan(topology="random")
    for text in (plan.dump(), str(plan), str(simulate(plan).plan.replace(title="copy"))):
        assert Plan.from_mapping(tomllib.loads(text)).cluster.network.seed is None
    stated = plan.replace({SEED_KEY: 0})
    assert "seed = 0" in stated.dump()
    assert stated.content_hash != plan.content_hash
    assert list_cables(stated) != list_cables(plan)


def test_all_jobs_run_on_the_same_draw():
    plans = [training_plan(changes, topology="random") for changes in (EXPERTS, {"zero": 3})]
    assert list_cables(plans[0]) == list_cables(plans[1])
    assert list_cables(plans[0]) == list_cables(collective_plan(topology="random"))


def test_faults_name_cables_of_the_typical_draw_or_else_of_seed_0():
    plan = training_plan(topology="random")
    typical, first = list_cables(plan), list_cables(plan.replace({SEED_KEY: 0}))
    for cables, (a, b) in ((typical, min(typical)), (first, min(first - typical))):
        degraded = plan.replace({"network.degraded": [{"link": [a, f"node {b}"], "factor": 0.5}]})
        assert list_cables(degraded) == cables
        assert not choose_cluster_draws(degraded.cluster).extremes
    assert list_cables(plan.replace({"network.failed": [min(typical)]})) == typical
    absent = min({(a, b) for b in range(8) for a in range(b)} - typical - first)
    with pytest.raises(PlanError, match="no link connects"):
        plan.replace({"network.failed": [absent]})


def test_a_sweep_names_the_draw_and_its_ratios_cover_the_others():
    plan = training_plan(CUSTOM, topology="random")
    times = [simulate(draw).step_time_s for draw in list_draws(plan)]
    for _ in range(2):  # the second time from the cache
        sweep = scale(plan, {TOPOLOGY: ["wheel", "random"]})
        wheel, random = sweep.points
        assert random.measures.step_time_s == pytest.approx(wheel.measures.step_time_s, rel=0.05)
        assert random.measures.interval_s == pytest.approx(simulate(plan).interval_s)
        low, high = speedup_range(wheel, random)
        assert all(low <= 1.01 * wheel.measures.step_time_s / time <= 1.02 * high for time in times)
        assert f"draw, seed {choose_cluster_draws(plan.cluster).typical} (" in sweep.text()
    assert pickle.loads(pickle.dumps(random)).measures == random.measures


def test_a_comparison_on_one_random_graph_pairs_its_draws():
    plan = training_plan(CUSTOM, topology="random")
    before, after = scale(plan, {"training.optimizer": ["adam", "sgd"]}).points
    assert max(before.measures.draw_ratios) > 1.5
    assert speedup_range(before, after).high < 1.5


def test_runs_comparisons_and_searches_cover_the_other_draws():
    plan = training_plan(CUSTOM | {"run.steps": 1000}, topology="random")
    bounds = simulate(plan).interval_s
    (point,) = scale(plan, {"nodes": [8]}).points
    run = point.measures.run
    assert run.duration_high_s / run.duration_low_s == pytest.approx(bounds[1] / bounds[0])
    comparison = compare(plan, plan.replace({TOPOLOGY: "wheel"}))
    assert comparison.to_json()["totals"][0]["interval_s"] == pytest.approx(bounds)
    best = search(plan, keep=["tensor", "pipeline", "zero"]).ranked[0].measures
    assert best.interval_s[1] > 1.9 * best.step_time_s


def test_a_sweep_predicts_other_draws_only_for_the_ranges_that_are_read(monkeypatch):
    seeds, predict = [], proposals.predict

    def record_seed(plan, **options):
        seeds.append(plan.cluster.network.seed)
        return predict(plan, **options)

    monkeypatch.setattr(proposals, "predict", record_seed)
    sweep = scale(training_plan(topology="random"), {"scheme": ["all-reduce", "gossip"]})
    assert not seeds
    assert sweep.points[0].measures.draw_ratios
    assert len({*seeds}) == 2
