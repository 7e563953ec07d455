"""Implausible results carry a warning, and mutated plans never crash."""

import json

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.plausibility_warnings import list_plausibility_findings
from tests.findings import describe
from tests.paths import ROOT
from tests.simulator.planning.plan_fuzzer import check_mutated_plan
from tests.simulator.reports import explained_report

PLANS = ROOT / "plans"


@pytest.mark.parametrize("first_seed", [0, 50, 100, 250])
def test_mutated_plans_give_a_plausible_result_or_a_warning(first_seed):
    problems = {seed: check_mutated_plan(seed) for seed in range(first_seed, first_seed + 50)}
    assert {seed: problem for seed, problem in problems.items() if problem} == {}


@pytest.mark.parametrize(
    ("name", "change", "cause"),
    [
        (
            "resnet50-16gpu-ethernet",
            {"cluster.network.bandwidth": "1 B/s"},
            "link bandwidth, link latency",
        ),
        ("alexnet-k20", {"device_step.time": "1 us"}, "[device_step] is shorter than"),
    ],
)
def test_implausible_result_warns_with_its_cause(name, change, cause):
    plan = Plan.load(PLANS / f"{name}.toml").replace(change)
    result = simulate(plan, engine="analytical")
    (note,) = describe(list_plausibility_findings(result))
    assert cause in note
    assert note in explained_report(result)


def test_single_rank_collective_warns_that_nothing_is_sent(simulate, tmp_path):
    path = tmp_path / "one.toml"
    collective = '[collective]\npattern = "all-reduce"\nsize = "64 MB"\n'
    path.write_text(f'{collective}[cluster]\ndevice = "a100-sxm4-80gb"\n')
    notes = json.loads(simulate(str(path), "--json")[1])["notes"]
    assert notes == ["a collective on one rank sends nothing: add devices or nodes"]
