"""A search uses the settings that OOM advice names, and is at least as fast as that advice."""

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS, Layout
from rehearsal.simulator.prediction.memory_savers import SAVER_KEYS, MemorySavers
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.memory_savers import RolloutMemorySavers
from tests.oracles.command_checks import CommandRunner
from tests.oracles.figure_law import iter_search_figures, list_false
from tests.oracles.plan_generator import generate_plan
from tests.oracles.search_claims import Report
from tests.oracles.simulator_access import is_benchmark, load, to_toml

KEYS = {
    "model.name": "qwen2.5-32b",
    "model.sequence_length": 4096,
    "batch.global": 448,
    "cluster.device": "h100",
    "cluster.nodes": 8,
    "cluster.gpus_per_node": 8,
    "training.library": "hf-fsdp",
    "run.tokens": 10e9,
}
PLAN = Plan(KEYS)


@pytest.fixture(scope="module")
def found():
    return search(PLAN)


def test_the_winner_is_as_fast_as_the_advice():
    figures = list(iter_search_figures(PLAN))
    assert any("advice" in figure.name and "reduce_each" in figure.name for figure in figures)
    assert list_false(figures) == []


def test_a_search_without_a_winner_names_the_fastest_advice():
    plan = PLAN.replace(model="qwen3-14b", objective="dpo", nodes=2, global_=112)
    result = search(plan.replace(sequence_length=32768))
    assert result.best is None
    assert result.obstacle.flags["model.kernels"] == "liger"
    assert result.obstacle.point.measures.step_time_s == pytest.approx(150, rel=0.01)


def test_a_layout_that_only_just_fits_with_savers_is_found_and_its_proposal_holds():
    plan = PLAN.replace(device="a100", nodes=1, global_=32, sequence_length=2048)
    result = search(plan)
    assert simulate(result.best).fits == "yes"
    (better,) = (item.better for item in result.restrictions if item.kernels)
    proposed = search(plan.replace(kernels="liger")).ranked[0]
    assert proposed.measures.step_time_s <= 1.02 * better.measures.step_time_s


def test_every_output_names_the_saver(found):
    assert found.ranked[0].measures.step_time_s == pytest.approx(15.5, abs=0.05)
    assert "in groups of 32, reduce_each = true, at 15.5 s per step" in found.answer
    assert "the winner needs reduce_each = true to fit safely" in found.answer
    assert Report(found.text()).rows[0]["needs"] == "reduce_each"
    assert found.best.parallelism.reduce_each
    assert found.rows[0]["memory_savers"] == "parallelism.reduce_each = true"
    assert found.to_json()["plans"][0]["set"]["parallelism.reduce_each"] is True
    assert search(PLAN).to_json() == found.to_json()  # from the cache


def test_a_layout_has_only_the_savers_that_it_needs(found):
    pairs = [(point, key) for point in found.ranked for key, _ in Layout.from_point(point).savers]
    assert len({key for _, key in pairs}) == 2
    for point, key in pairs:
        assert simulate(point.plan.replace({key: None})).fits != "yes"


def test_other_kernels_are_proposed_but_not_chosen(found):
    assert all(point.plan.model.kernels != "liger" for point in found.ranked)
    assert "`--set kernels=liger` would cut the step time by 14 %" in found.answer
    assert found.rows[0]["gain_with_other_dispatcher"] is None


def test_the_written_plan_has_the_saver(found, tmp_path):
    runner = CommandRunner(tmp_path)
    best = tmp_path / "best.toml"
    runner.run("search", "search", runner.write("plan.toml", to_toml(KEYS)), "--write", best)
    assert simulate(best).memory_peak_bytes == found.ranked[0].measures.memory_peak_bytes


def test_a_kept_saver_stays_off():
    result = search(PLAN, keep=["reduce_each", "expandable_segments", "fused_loss"])
    assert result.ranked[0].measures.step_time_s == pytest.approx(19.1, abs=0.05)
    assert "liger" not in result.text()
    assert "parallelism.reduce_each" in result.to_json()["kept"]


def test_a_saver_that_one_variant_sets_stays_off_in_the_others():
    result = search(PLAN, variants={"default": {}, "each": {"reduce_each": True}})
    assert [row.point.plan.parallelism.reduce_each for row in result.results] == [False, True]


def test_the_cheapest_cluster_is_the_one_that_needs_the_saver_most():
    over = {("device", "nodes"): [("h100", 8), ("h200", 7), ("b200", 4)]}
    result = search(PLAN, over=over)
    assert [round(row["cost_usd"]) for row in result.rows] == [4058, 4538, 4469]
    assert "row 2: `--set kernels=liger`" in result.answer


def test_every_adjustment_of_the_advice_is_a_key_that_a_search_may_set():
    keys = set()
    for tables, _ in map(generate_plan, range(60)):
        if is_benchmark(tables):
            continue
        plan = resolve_plan(load(tables))
        kind = RolloutMemorySavers if plan.source.rollout else MemorySavers
        savers = kind(plan.source, plan, plan.training.library)
        ladders = [*savers.list_adjustments(), savers.list_offloads()]
        keys.update(next(iter(rung)) for ladder in ladders for rung in ladder)
    assert len(keys & SAVER_KEYS) > 5
    assert keys <= {*SAVER_KEYS, *LAYOUT_KEYS.values()}
