"""Which prediction interval a plan gets, and how the report describes it."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.output.reporting.citations import format_sources
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.intervals.table import load_table
from rehearsal.simulator.profiles.profile_file import load_profile, profile_names
from tests.paths import ROOT

GPT = Plan.load(ROOT / "plans" / "gpt-175b-512gpu.toml").replace(
    {"cluster.nodes": 2, "parallelism.pipeline": 1, "batch.global": 4}
)
MEASURED_STEP = {"device_step.time": "100 ms"}
MEASURED_TCP = {"network.link": "ethernet-100", "network.bus_bandwidth": {"2": "3 GB/s"}}
ALEXNET = Plan.from_mapping(
    {
        "model": {"name": "alexnet"},
        "batch": {"global": 128, "micro": 32},
        "training": {"precision": "fp32"},
        "cluster": {"device": "v100-sxm2-16gb", "gpus_per_node": 2},
    }
)
INTERVAL_KIND_CASES = [
    ("dense", GPT, {}),
    ("dense", GPT, {"cluster.device": "h200-sxm-141gb", "cluster.fabric": "nvlink-4"}),
    ("unmeasured-device", GPT, {"cluster.device": "v100-sxm2-32gb"}),
    ("unmeasured-device", GPT, MEASURED_TCP),
    ("other-vendor", GPT, {"cluster.device": "mi300x", "cluster.fabric": "xgmi-mi300x"}),
    ("other-model", ALEXNET, {"cluster.device": "a100-sxm4-80gb"}),
    ("early-device", ALEXNET, {"cluster.device": "k80", "cluster.gpus_per_node": 1}),
    ("measured-step", ALEXNET, MEASURED_STEP),
    ("measured-step", ALEXNET, {**MEASURED_STEP, "cluster.nodes": 2}),
    ("workers", ALEXNET, {**MEASURED_STEP, "cluster.nodes": 2, "synchronization.scheme": "gossip"}),
    ("dense", GPT, {"cluster.network.topology": "star"}),
]


@pytest.mark.parametrize(("kind", "plan", "changes"), INTERVAL_KIND_CASES)
def test_every_kind_of_job_has_an_interval_and_cites_its_unknowns(kind, plan, changes):
    result = simulate(plan.replace(changes), engine="analytical")
    assert result.interval_kind == kind
    low, high = result.interval_s
    assert low < result.step_time_s < high
    sources = format_sources(result)
    for effect in result.unknowns:
        assert load_table().unknowns[effect.name].source in sources


PCIE_JOB = Plan.from_mapping(
    {
        "model": {"name": "tinyllama-1.1b"},
        "batch": {"global": 16, "micro": 2},
        "training": {"library": "hf-ddp-5"},
        "cluster": {"device": "rtx-4090", "gpus_per_node": 8},
    }
)


def list_unknowns(plan):
    return [effect.name for effect in simulate(plan).unknowns]


def test_pcie_interval_holds_the_step_on_a_slow_host(tmp_path):
    result = simulate(PCIE_JOB)
    assert result.interval_kind == "pcie"
    path = tmp_path / "slow.toml"
    path.write_text(
        'basis = "made up"\nbase = "geforce"\n[parameters]\n"site.fabric" = 6\n', "utf-8"
    )
    slow_time = simulate(PCIE_JOB.replace({"cluster.profile": str(path)})).step_time_s
    assert 3 * result.step_time_s < slow_time < result.interval_s[1]


def test_pcie_matters_most_unless_little_is_communicated():
    assert list_unknowns(PCIE_JOB)[0] == "pcie"
    assert "pcie" not in list_unknowns(PCIE_JOB.replace({"batch.global": 16384}))[:4]


def test_pcie_is_no_unknown_once_the_link_is_fitted(tmp_path):
    path = tmp_path / "links.toml"
    constants = 'efficiency = "0.9"\nstart = "9 us"\nhop = "2 us"\ntransfer = "9 us"\n'
    path.write_text(
        f'basis = "made up"\nbase = "geforce"\n[links.host-memory]\n{constants}', "utf-8"
    )
    assert "pcie" not in list_unknowns(PCIE_JOB.replace({"cluster.profile": str(path)}))


def test_measured_step_interval_widens_with_exposed_communication():
    plan = ALEXNET.replace({**MEASURED_STEP, "cluster.gpus_per_node": 1, "batch.global": 64})
    widths = []
    for link in ("alone", "roce-100", "roce-40", "roce-25", "roce-10"):
        nodes = {"cluster.nodes": 2, "cluster.network.link": link}
        overrides = {"batch.global": 32} if link == "alone" else nodes
        result = simulate(plan.replace(overrides), engine="analytical")
        low, high = result.interval_s
        assert 0 < low < result.step_time_s < high
        widths.append((high - low) / result.step_time_s)
    assert widths == sorted(set(widths))
    assert widths[0] < 0.1


PROFILE_TEMPLATE = """
basis = "made up"
base = "{base}"
"""
ERROR_SECTION = """
[error]
families = ["gpt"]
low = -0.03
high = 0.04
"""


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        (PROFILE_TEMPLATE.format(base="a100"), "dense"),
        (PROFILE_TEMPLATE.format(base="a100") + "layers = false", "other-model"),
        (PROFILE_TEMPLATE.format(base="a100") + ERROR_SECTION, "profile"),
    ],
)
def test_custom_calibration_profile_inherits_or_overrides_the_error_range(text, kind, tmp_path):
    path = tmp_path / "mine.toml"
    path.write_text(text, "utf-8")
    result = simulate(GPT.replace({"cluster.profile": str(path)}), engine="analytical")
    assert result.interval_kind == kind
    if kind == "profile":
        bounds = (0.97 * result.step_time_s, 1.04 * result.step_time_s)
        assert result.interval_s == pytest.approx(bounds)
        assert "errors on the profile's own test runs" in text_report(result)


def test_predicted_collective_time_lies_inside_its_prediction_interval():
    plan = CollectivePlan.load(ROOT / "plans" / "all-reduce-8-a100.toml")
    report = predict_collective(plan).to_json()
    low, high = report["interval_s"]
    assert low < report["collective_time_s"] < high
    assert (report["interval_kind"], report["interval_basis"]) == ("collective", "measured")


def test_built_in_calibration_profiles_do_not_override_the_error_range():
    # An [error] table would override the published errors of the interval kind.
    profiles_with_error = [name for name in profile_names() if load_profile(name).error]
    assert profiles_with_error == []
