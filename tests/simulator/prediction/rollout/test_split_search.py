"""`search` on plans with `[rollout]`: against enumeration, and in every output."""

import json
from contextlib import suppress
from itertools import product

import pytest

from rehearsal import Plan, PlanError, export_plan, scale, search, simulate
from rehearsal.simulator.cli import main

TABLES = {
    "model": {"name": "llama3-8b"},
    "batch": {"global": 48},
    "parallelism": {"zero": 3},
    "training": {"objective": "grpo", "library": "fsdp"},
    "rollout": {
        "prompts": 12,
        "samples_per_prompt": 4,
        "prompt_length": 100,
        "response_length": 600,
        "max_response_length": 1948,
    },
    "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 4},
}
ONE_STEP_OFF = {"rollout.gpus": 8, "rollout.max_staleness": 1}
PLAN = Plan.from_mapping(TABLES, ONE_STEP_OFF)
KEEP = ["zero", "parallelism.tensor", "pipeline", "context", "recompute"]


@pytest.fixture(scope="module")
def found():
    return search(PLAN, keep=KEEP)


def enumerate_step_times(plan):
    """Predict every split, generator TP size and micro-batch size that fits safely."""
    for gpus, tp_size, micro in product((0, 4, 8, 12), (1, 2, 4), (1, 3)):
        changes = {"rollout.gpus": gpus, "rollout.tensor": tp_size, "batch.micro": micro}
        changes |= {"batch.padding": "packed", "parallelism.recompute": "none"}
        with suppress(PlanError):
            result = simulate(plan.replace(changes | ({} if gpus else {"max_staleness": 0})))
            if result.fits == "yes":
                yield result.step_time_s


def test_search_matches_enumeration(found):
    best = simulate(found.best)
    assert best.step_time_s == found.ranked[0].measures.step_time_s
    assert best.step_time_s <= 1.01 * min(enumerate_step_times(PLAN))


def test_colocated_layouts_have_no_staleness_and_all_stay_packed(found):
    plans = [point.plan for point in found.ranked if point is not found.own]
    assert {(bool(p.rollout.gpus), p.rollout.max_staleness) for p in plans} == {(0, 0), (1, 1)}
    assert {plan.batch.padding for plan in plans} == {"packed"}


def test_kept_generators_do_not_change_and_their_cost_is_reported():
    plan = PLAN.replace({"rollout.gpus": 4, "rollout.tensor": 2})
    result = search(plan, keep=[*KEEP, "rollout.gpus", "rollout.tensor"])
    assert {(row["rollout.gpus"], row["rollout.tensor"]) for row in result.rows} == {(4, 2)}
    kept = result.restrictions[0]
    step_time = simulate(kept.better.plan).step_time_s
    assert result.rows[0]["step_time_s"] / step_time - 1 == pytest.approx(kept.gain)
    assert "dropping `--keep rollout.gpus" in result.answer


def test_every_output_names_the_generators(found):
    rollout = found.best.rollout
    expected = {"rollout.gpus": rollout.gpus, "rollout.tensor": rollout.tensor}
    assert found.to_json()["plans"][0]["set"].items() >= expected.items()
    assert found.rows[0].items() >= expected.items()
    assert "rollout.gpus,rollout.tensor" in found.to_csv().splitlines()[0]
    assert max(map(len, found.text().splitlines())) <= 100
    label = found.plot().axes[0].get_yticklabels()[0].get_text()
    for text in (found.text(), found._repr_html_(), label):
        assert f"at TP {rollout.tensor}" in text


def test_winner_of_a_sweep_from_an_invalid_split_can_be_saved(tmp_path, capsys):
    source, target = tmp_path / "plan.toml", tmp_path / "best.toml"
    source.write_text(
        Plan.from_mapping(TABLES, {"cluster.nodes": 2, "cluster.gpus_per_node": 2}).dump()
    )
    options = ["--over", "rollout.max_staleness=0,1", "--json", "--write", str(target)]
    with suppress(SystemExit):
        main(["search", str(source), *options, *(f"--keep={key}" for key in KEEP)])
    rows = json.loads(capsys.readouterr().out)["rows"]
    assert [row["rollout.max_staleness"] for row in rows] == [0, 1]
    assert simulate(target).step_time_s == min(row["step_time_s"] for row in rows)


def test_generators_that_do_not_fit_are_out_of_memory():
    plan = PLAN.replace({"rollout.memory_fraction": 0.2, "rollout.tensor": 1})
    points = scale(plan, {"rollout.tensor": [1, 4]}).points
    assert [point.status for point in points] == ["out_of_memory", "completed"]
    result = search(plan, keep=[*KEEP, "rollout.tensor"])
    assert result.best is None
    assert "with any rollout.tensor, a layout fits" in result.answer


@pytest.mark.parametrize("target", ["megatron", "deepspeed", "torchtitan", "trl"])
def test_export_refuses_an_rl_plan(target):
    with pytest.raises(PlanError, match="an RL job cannot be exported"):
        export_plan(PLAN, target)


def test_weak_scaling_grows_the_prompts_and_the_generators():
    plan = scale(PLAN, {"nodes": [2]}, weak=True).points[0].plan
    assert (plan.batch.global_, plan.rollout.prompts, plan.rollout.gpus) == (24, 6, 4)


def test_a_swept_split_is_kept_and_may_be_colocated():
    assert scale(PLAN, {"rollout.gpus": [0]}).points[0].status == "completed"
    clusters = search(PLAN, over={"rollout.gpus": [0, 12]}, keep=[*KEEP, "rollout.tensor"])
    assert [result.point.plan.rollout.gpus for result in clusters.results] == [0, 12]
