"""`learn` says when a larger learning rate than it tried might be better."""

from dataclasses import replace

import pytest

from rehearsal import Plan, learn

PLAN = Plan(model="resnet50", global_=64, micro=32, optimizer="sgd", gpu="a100", gpus_per_node=2)


def train(rates):
    return learn(PLAN, problem="quadratic", batches=8, rates=rates)


def test_every_format_says_that_the_largest_rate_won():
    found = train([1e-3, 1e-4])
    assert "was the best for all-reduce; use `--rate`" in found.text()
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
    assert "for all plans;" in replace(found, plans=tuple(results)).text()
    results[0] = replace(results[0], lr=1e-4)
    text = replace(found, plans=tuple(results)).text()
    assert "for all-reduce at 1, all-reduce at 2 and 2 more;" in text
