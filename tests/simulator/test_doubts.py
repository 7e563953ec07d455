"""Answers that cannot be have a note with their cause, and mutated plans an answer."""

import json
from pathlib import Path

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.doubts import doubts
from rehearsal.simulator.output.reporting.report import text_report
from tests.simulator.mutated_plans import fault_of

PLANS = Path(__file__).parents[2] / "plans"


@pytest.mark.parametrize("first", [0, 50, 100, 250])
def test_mutated_plans_have_an_answer_that_can_be_or_says_why_not(first):
    faults = {seed: fault_of(seed) for seed in range(first, first + 50)}
    assert {seed: fault for seed, fault in faults.items() if fault} == {}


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
def test_absurd_answers(name, change, cause):
    plan = Plan.load(PLANS / f"{name}.toml").replace(change)
    result = simulate(plan, engine="analytical")
    (note,) = doubts(result)
    assert cause in note
    assert note in text_report(result)


def test_a_collective_of_one_device(simulate, tmp_path):
    path = tmp_path / "one.toml"
    collective = '[collective]\npattern = "all-reduce"\nsize = "64 MB"\n'
    path.write_text(f'{collective}[cluster]\ndevice = "a100-sxm4-80gb"\n')
    notes = json.loads(simulate(str(path), "--json")[1])["notes"]
    assert notes == ["a collective on one rank sends nothing: add devices or nodes"]
