"""Every example plan says what it said when its expected output was committed."""

import pytest

from rehearsal import Plan, simulate
from tests.plans.outcomes import EXPECTED, file_of, outcome, plans

EXPLAIN = (
    "the report changed. If that is meant, say why in the commit, and run `python -m tests.plans`"
)


@pytest.mark.parametrize("plan", plans(), ids=lambda plan: plan.stem)
def test_a_plan_is_reported_as_committed(plan):
    assert outcome(plan) == file_of(plan).read_text("utf-8"), EXPLAIN


@pytest.mark.parametrize("plan", plans(), ids=lambda plan: plan.stem)
def test_an_example_plan_runs_or_says_that_it_does_not_fit(plan):
    code = file_of(plan).read_text("utf-8").splitlines()[1]  # which is what it says
    assert code in {"exit code 0", "exit code 3"}


def test_there_is_no_expected_output_without_a_plan():
    assert sorted(EXPECTED.glob("*.txt")) == sorted(map(file_of, plans()))


def test_oversubscription_changes_the_leaf_spine_example():
    (file,) = (plan for plan in plans() if plan.stem == "gpt-1.3b-leaf-spine")
    plan = Plan.load(file)
    wider, written, narrower = (
        simulate(plan.replace({"cluster.network.oversubscription": ratio})).step_time_s
        for ratio in (2, plan.cluster.network.oversubscription, 8)
    )
    assert 1.5 * wider < written < narrower / 1.5
