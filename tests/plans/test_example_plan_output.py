"""The report of every example plan matches its committed expected output."""

import pytest

from rehearsal import Plan, simulate
from tests.golden.hints import REGENERATE_HINT
from tests.plans.expected_output import EXPECTED_DIR, example_plans, expected_output_path, run_cli


@pytest.mark.parametrize("plan", example_plans(), ids=lambda plan: plan.stem)
def test_example_plan_report_matches_expected_output(plan):
    assert run_cli(plan) == expected_output_path(plan).read_text("utf-8"), REGENERATE_HINT


@pytest.mark.parametrize("plan", example_plans(), ids=lambda plan: plan.stem)
def test_example_plan_succeeds_or_reports_oom(plan):
    exit_line = (
        expected_output_path(plan).read_text("utf-8").splitlines()[1]
    )  # checked against the real output above
    assert exit_line in {"exit code 0", "exit code 3"}


@pytest.mark.parametrize("plan", example_plans(), ids=lambda plan: plan.stem)
def test_example_plan_report_fits_on_a_screen(plan):
    _command, _exit_code, _, *lines = expected_output_path(plan).read_text("utf-8").splitlines()
    # Findings are shown by their relevance, so only the figures above them have a limit.
    figures = "\n\n".join("\n".join(lines).split("\n\n")[:3])
    assert len(figures.splitlines()) <= 32
    assert max(map(len, lines)) <= 100


def test_every_expected_output_file_belongs_to_an_example_plan():
    assert sorted(EXPECTED_DIR.glob("*.txt")) == sorted(map(expected_output_path, example_plans()))


def test_step_time_of_the_leaf_spine_example_grows_with_oversubscription():
    (file,) = (plan for plan in example_plans() if plan.stem == "gpt-1.3b-leaf-spine")
    plan = Plan.load(file)
    lower_ratio_time, default_time, higher_ratio_time = (
        simulate(plan.replace({"cluster.network.oversubscription": ratio})).step_time_s
        for ratio in (2, plan.cluster.network.oversubscription, 8)
    )
    assert 1.5 * lower_ratio_time < default_time < higher_ratio_time / 1.5
