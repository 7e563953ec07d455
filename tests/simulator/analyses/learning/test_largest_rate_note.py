"""`learn` says when a larger learning rate than it tried might be better."""

from dataclasses import replace

import pytest

from rehearsal import Plan, learn

PLAN = Plan(model="resnet50", global_=64, micro=32, optimizer="sgd", gpu="a100", gpus_per_node=2)


def train(rates):
    return learn(PLAN, problem="quadratic", batches=8, rates=rates)


def test_every_format_says_that_the_largest_rate_won():
    found = train([1e-3, 1e-4])
    assert "was the best; raise it with `--rate`" in found.text()
    assert "<code>rates=</code>" in found._repr_html_()
    assert found.to_json()["plans"][0]["is_largest_rate"] is True
    assert "is_largest_rate" in found.to_csv().splitlines()[0].split(",")


@pytest.mark.parametrize("rates", [[1e-3], [1e-3, 1e-3], [1e-3, 1e6], [1e7, 1e6]])
def test_a_single_smaller_or_diverged_rate_gets_no_note(rates):
    found = train(rates)
    assert found.rows[0]["is_largest_rate"] is False
    assert "largest" not in found.text()


def test_many_plans_are_named_briefly():
    found = train([1e-3, 1e-4])
    results = [replace(found.plans[0], settings={"period": period}) for period in range(5)]
    (step,) = (f for f in replace(found, plans=tuple(results)).findings if "largest" in f.text)
    assert (step.rows, step.where) == ((0, 1, 2, 3, 4), "")
    results[0] = replace(results[0], lr=1e-4)
    text = replace(found, plans=tuple(results)).text()
    assert "all-reduce at 1, all-reduce at 2 and 2 more: the largest" in text


def test_answer_names_the_first_plan_to_reach_the_target():
    found = learn(PLAN, schemes=["all-reduce", "local-sgd period=2"], problem="quadratic")
    best, rival, reason, step, *_ = found.findings
    times = [found.rows[row]["time_to_target_s"] for row in rival.rows]
    assert best.figures == {"time_to_target_s": min(times)}
    assert rival.figures == {"ratio": max(times) / min(times)}
    assert reason.figures["updates_per_s"] == found.rows[best.rows[0]]["updates_per_s"]
    assert step.kind == "next step"
    assert found.to_json()["findings"] == found.findings.to_json()


@pytest.mark.parametrize(("rate", "option"), [(1e-9, "--batches"), (1e7, "--rate")])
def test_a_missed_target_has_a_reason_and_a_next_step(rate, option):
    verdict, reason, step = train([rate]).findings
    assert (verdict.kind, reason.kind) == ("verdict", "reason")
    assert option in step.text


def test_default_rates_go_on_until_a_larger_one_is_worse():
    (result,) = learn(PLAN.replace(global_=384, optimizer="momentum"), batches=40).plans
    rates = [rate for rate, _ in result.lr_trials]
    assert rates == sorted(rates, reverse=True)
    assert rates[0] > result.lr > rates[-4]


def test_a_tie_is_called_one():
    plans = [PLAN.replace(title=title) for title in ("first", "second")]
    found = learn(plans, problem="quadratic", batches=200)
    assert "second takes about as long" in found.text()
