"""Waiting for a slower stage is told from the schedule's bubble, and balancing never hurts."""

import pytest

from rehearsal import Plan, compare, load_example, scale, simulate

# The last stage also computes the LM head, which takes as long as seven blocks.
LARGE_HEAD = Plan(
    model="llama3.2-1b",
    sequence_length=8192,
    global_=64,
    micro=1,
    pipeline=4,
    device="h100",
    gpus_per_node=4,
)


def unwrap(text):
    return " ".join(text.split())


def test_the_report_names_the_uneven_stages_and_proposes_to_balance_them():
    result = simulate(LARGE_HEAD)
    balanced = simulate(LARGE_HEAD.replace(balance="time"))
    assert (result.step_time_s, balanced.step_time_s) == pytest.approx((5.50, 3.60), rel=0.01)
    text = unwrap(result.text())
    assert "bottleneck compute (61%), then uneven stages (36%)" in text
    assert "with --set parallelism.balance=time: time -35% (3.60 s)" in text
    proposal = result.to_json(assumptions=True)["balanced"]
    assert proposal["step_time_s"] == pytest.approx(balanced.step_time_s)
    assert "--set parallelism.balance=time" not in balanced.text()


def test_the_json_keeps_the_whole_bubble_and_has_its_parts():
    content = simulate(LARGE_HEAD).to_json()
    assert sum(content["breakdown"].values()) == pytest.approx(content["step_time_s"])
    assert sum(content["bubble"].values()) == pytest.approx(content["breakdown"]["bubble_s"])
    # With even stages, 1F1B would idle for 3 of 67 slots.
    assert 0 < content["bubble"]["schedule_s"] < 3 / 67 * content["step_time_s"]


def test_more_micro_batches_shorten_only_the_schedules_share():
    few, many = scale(LARGE_HEAD, {"batch.global": [64, 640]}).rows
    assert many["schedule_bubble_share"] < few["schedule_bubble_share"] / 9
    assert many["uneven_stages_share"] == pytest.approx(few["uneven_stages_share"], rel=0.05)
    parts = few["schedule_bubble_share"] + few["uneven_stages_share"]
    assert few["bubble_share"] == pytest.approx(parts)


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
def test_equal_stages_have_only_the_textbook_bubble(schedule):
    times = dict.fromkeys(("forward", "backward_input", "backward_weight"), "10 ms")
    plan = LARGE_HEAD.replace(
        stage_times=times | {"transfer": "1 us", "optimizer": "1 ms"}, schedule=schedule
    )
    result = simulate(plan)
    assert result.breakdown.uneven_stages_s < 1e-3 * result.step_time_s
    idle_time = result.breakdown.schedule_bubble_s + result.breakdown.synchronization_s
    assert idle_time == pytest.approx(3 * 0.03, rel=0.02)  # and the tied embedding's all-reduce


def test_a_comparison_credits_balancing_with_the_uneven_stages():
    comparison = compare(LARGE_HEAD, LARGE_HEAD.replace(balance="time"))
    assert "uneven stages" in comparison.text()
    assert comparison.to_json()["before"]["bubble_s"] == pytest.approx(2.11, rel=0.01)


@pytest.mark.parametrize(
    "keys",
    [
        {"model": "resnet-18", "global_": 1024, "micro": 64, "pipeline": 2},
        {"model": "gpt2", "global_": 32, "micro": 2, "pipeline": 2},
        {"model": "llama3.2-1b", "global_": 16, "micro": 1, "pipeline": 2},
    ],
    ids=str,
)
def test_balanced_stages_on_equal_nodes_are_no_slower_than_even_ones(keys):
    plan = Plan(**keys, device="a100", nodes=4, link="ethernet-10")
    assert simulate(plan.replace(balance="time")).step_time_s <= simulate(plan).step_time_s


def test_the_example_gives_each_kind_of_parallelism_its_best_settings():
    example = load_example("llama3.2-1b-parallelism")
    rows = scale(example, {"gpus": [1, 4, 8], "parallelism": ["pipeline", "context"]}).rows
    efficiency = {(row["parallelism"], row["cluster.gpus"]): row["efficiency"] for row in rows}
    assert efficiency["pipeline", 4] > 0.85
    assert efficiency["context", 8] > 0.8
