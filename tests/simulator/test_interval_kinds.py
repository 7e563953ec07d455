"""Which interval a prediction has, and how the report says it."""

import json
from pathlib import Path

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.output.reporting.sources import sources
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.intervals.kinds import WORDS
from rehearsal.simulator.prediction.intervals.published import FILE, published
from rehearsal.topologies.profile_file import load_profile, profile_names

ROOT = Path(__file__).parents[2]
GPT = Plan.load(ROOT / "plans" / "gpt-175b-512gpu.toml").replace(
    {"cluster.nodes": 2, "parallelism.pipeline": 1, "batch.global": 4}
)
STEP = {"device_step.time": "100 ms"}
SMALL = Plan.from_mapping(
    {
        "model": {"name": "alexnet"},
        "batch": {"global": 128, "micro": 32},
        "training": {"precision": "fp32"},
        "cluster": {"device": "v100-sxm2-16gb", "devices_per_node": 2},
    }
)
KINDS = [
    ("dense", GPT, {}),
    ("dense", GPT, {"cluster.device": "h200-sxm-141gb", "cluster.fabric": "nvlink-4"}),
    ("unmeasured-device", GPT, {"cluster.device": "v100-sxm2-32gb"}),
    ("unmeasured-device", GPT, {"cluster.network.link": "ethernet-100"}),
    ("unmeasured-device", GPT, {"cluster.fabric": "pcie-4-x16"}),
    ("other-hardware", SMALL, {"cluster.device": "a100-sxm4-80gb"}),
    ("early-device", SMALL, {"cluster.device": "k80"}),
    ("measured-step", SMALL, STEP),
    ("measured-step", SMALL, {**STEP, "cluster.nodes": 2}),
    ("assumed", SMALL, {**STEP, "cluster.nodes": 2, "synchronization.scheme": "gossip"}),
    ("assumed", GPT, {"cluster.network.topology": "star"}),
]


@pytest.mark.parametrize(("kind", "plan", "changes"), KINDS)
def test_a_report_says_which_errors_its_interval_has(kind, plan, changes):
    result = simulate(plan.replace(changes), engine="analytical")
    assert result.interval_kind == kind
    assert result.is_interval_measured == (kind != "assumed")
    low, high = (end / result.step_time_s - 1 for end in result.interval_s)
    stored = json.loads(FILE.read_text("utf-8"))["kinds"][kind]
    times = 1.0
    if kind == "measured-step":
        parts = result.breakdown
        messages = parts.exposed_communication_s / parts.total
        times += messages / stored["twice_at"]
        assert messages > 0
    ends = times * stored["low"], times * stored["high"]
    assert (low, high) == pytest.approx(ends)
    assert low < 0 < high
    words = "few resemble this job" if kind == "assumed" else WORDS[kind]
    assert words in sources(result)


def test_a_measured_step_is_surer_the_less_it_waits_for_messages():
    plan = SMALL.replace({**STEP, "cluster.devices_per_node": 1, "batch.global": 64})
    widths = []
    for speed in ("alone", "ethernet-100", "ethernet-25", "ethernet-10", "ethernet-1"):
        nodes = {"cluster.nodes": 2, "cluster.network.link": speed}
        other = {"batch.global": 32} if speed == "alone" else nodes
        result = simulate(plan.replace(other), engine="analytical")
        low, high = result.interval_s
        assert 0 < low < result.step_time_s < high
        widths.append((high - low) / result.step_time_s)
    assert widths == sorted(set(widths))
    stored = published().intervals["measured-step"]
    assert widths[0] == pytest.approx(stored.high - stored.low)


PROFILE = """
basis = "made up"
base = "{base}"
"""
OWN = """
[error]
families = ["gpt"]
low = -0.03
high = 0.04
"""


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        (PROFILE.format(base="a100"), "dense"),
        (PROFILE.format(base="a100") + "layers = false", "other-hardware"),
        (PROFILE.format(base="a100") + OWN, "profile"),
    ],
)
def test_a_profile_of_ones_own_has_the_errors_of_its_base_or_says_them(text, kind, tmp_path):
    path = tmp_path / "mine.toml"
    path.write_text(text, "utf-8")
    result = simulate(GPT.replace({"cluster.profile": str(path)}), engine="analytical")
    assert result.interval_kind == kind
    if kind == "profile":
        ends = (0.97 * result.step_time_s, 1.04 * result.step_time_s)
        assert result.interval_s == pytest.approx(ends)
        assert "the profile's own error range" in text_report(result)


def test_a_collective_has_an_interval():
    plan = CollectivePlan.load(ROOT / "plans" / "all-reduce-8-a100.toml")
    answer = predict_collective(plan).to_json()
    low, high = answer["interval_s"]
    assert low < answer["collective_time_s"] < high
    assert (answer["interval_kind"], answer["interval_basis"]) == ("collective", "measured")


def test_profiles_of_the_catalogue_leave_errors_to_the_published_rows():
    # An [error] in one of them would go before the errors of its kind.
    named = [name for name in profile_names() if load_profile(name).error]
    assert named == []
