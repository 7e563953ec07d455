"""A run on another device or number of nodes than the plan's says so, and scores no time."""

import json
from dataclasses import replace

import pytest

pytest.importorskip("torch")

import rehearsal
from rehearsal import Plan
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports
from rehearsal.calibration.backend.training.training_task import RankReport
from rehearsal.calibration.backend.validating.hardware_match import compare_hardware
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.calibration.backend.test_run_and_validate_commands import CPU_PROFILE

CLUSTER = {"device": "h100", "nodes": 2, "gpus_per_node": 1}
MODEL = {
    "family": "gpt",
    "layers": 2,
    "hidden": 64,
    "heads": 4,
    "sequence_length": 16,
    "vocabulary": 128,
}
PLAN = Plan.from_mapping(
    {"model": MODEL, "batch": {"global": 4}, "training": {"precision": "fp32"}, "cluster": CLUSTER}
)
DIFFERENCES = ["ran on CPUs, but the plan has h100-sxm5-80gb", "ran on 1 node, but the plan has 2"]
H100 = "NVIDIA H100 80GB HBM3"
CPU = "one thread of x86_64"


@pytest.fixture(scope="module")
def validation():
    return rehearsal.validate(PLAN, steps=1)


def assert_is_not_scored(result):
    verdict = result.findings[0]
    assert (verdict.kind, list(verdict.details)) == ("verdict", DIFFERENCES)
    assert "times are not compared" in result.text().split("\n\n")[1]
    assert result.to_json()["findings"][0]["details"] == DIFFERENCES
    assert "error" not in result.text()
    (plan,) = result.to_json()["plans"]
    assert plan["other_hardware"] == DIFFERENCES
    assert set(plan["error"].values()) == {None}
    assert plan["ledger_equal"]


def test_two_gpu_nodes_that_ran_on_local_cpus_are_not_scored(validation):
    assert_is_not_scored(validation)


def test_collective_that_ran_on_local_cpus_is_not_scored():
    plan = {"collective": {"pattern": "all-reduce", "size": "4 KiB"}, "cluster": CLUSTER}
    assert_is_not_scored(rehearsal.validate(plan, steps=1))


@pytest.mark.parametrize(
    ("run", "is_scored"),
    [
        ({"environment": {"device": H100}, "num_nodes": 2}, True),
        ({"environment": {"device": H100}, "num_nodes": 1}, False),
        ({"environment": {"device": "NVIDIA H100 PCIe"}, "num_nodes": 2}, False),
        ({"has_replayed_kernels": True, "num_nodes": None}, True),
        ({"has_replayed_kernels": True, "num_nodes": 1}, False),
        ({"num_nodes": None}, False),
    ],
    ids=["as planned", "one node", "other GPU", "emulated", "only replayed", "emulated CPUs"],
)
def test_calibration_is_told_of_a_run_that_is_not_scored(validation, tmp_path, run, is_scored):
    (comparison,) = validation.details.comparisons
    measured = replace(comparison.measured, **run)
    error = replace(comparison, measured=measured).to_json()["error"]["step_time_s"]
    assert (error is not None) == is_scored
    path = tmp_path / "run.json"
    path.write_text(json.dumps(measured.to_json()))
    notes = " ".join(read_measurement(path, resolve_plan(PLAN)).notes)
    assert ("but the plan has" in notes) != is_scored


@pytest.mark.parametrize(
    ("changes", "device", "num_nodes", "is_same"),
    [
        ({"cluster.device": str(CPU_PROFILE)}, CPU, 2, True),
        ({"cluster.device": str(CPU_PROFILE)}, H100, 2, False),
        ({"cluster.device": "xeon-8380"}, CPU, 2, False),
        ({"cluster.device": "xeon-8380", "cluster.cores": 1}, CPU, 2, True),
        (
            {
                "scheme": "parameter-server",
                "synchronization.servers": 1,
                "synchronization.dedicated_servers": True,
            },
            H100,
            3,
            True,
        ),
    ],
)
def test_cores_and_dedicated_servers_count_as_hardware(changes, device, num_nodes, is_same):
    plan = resolve_plan(PLAN.replace(changes | {"cluster.network.link": "ethernet-10"}))
    assert (compare_hardware(plan, device, num_nodes) == []) == is_same


A100 = "NVIDIA A100-SXM4-80GB"
MIXED_PLAN = PLAN.replace(
    {"cluster.groups": [{"device": "h100", "nodes": 1}, {"device": "a100", "nodes": 1}]}
)


@pytest.mark.parametrize(
    ("plan", "devices", "nodes"),
    [
        (MIXED_PLAN, (H100, A100), []),
        (MIXED_PLAN, (A100, H100), ["0", "1"]),
        (MIXED_PLAN, H100, ["1"]),
        (PLAN, (H100, A100), ["1"]),
    ],
    ids=["as planned", "in the other order", "one type ran", "one type is planned"],
)
def test_each_rank_is_compared_with_its_own_nodes_gpu(plan, devices, nodes):
    differences = compare_hardware(resolve_plan(plan), devices, 2)
    assert [difference.rpartition(" on node ")[2] for difference in differences] == nodes


def test_report_and_calibration_are_told_of_another_gpu_on_a_later_rank(validation, tmp_path):
    (comparison,) = validation.details.comparisons
    report = RankReport(comm_stats=(), flop=0, parameters=0, memory_peak=1, times=(1.0,))
    environments = {"device": H100, "attention": "cudnn"}, {"device": A100, "attention": "flash-2"}
    reports = [replace(report, environment=environment) for environment in environments]
    measured = replace(aggregate_reports(resolve_plan(PLAN), 0, reports), num_nodes=2)
    assert "attention" not in measured.environment  # it would be predicted for both GPUs
    assert not replace(comparison, measured=measured).are_times_compared
    path = tmp_path / "run.json"
    path.write_text(json.dumps(measured.to_json()))
    assert f"ran on {A100}" in " ".join(read_measurement(path, resolve_plan(PLAN)).notes)


def test_real_kernels_on_one_machine_do_not_have_a_planned_slowdown():
    plan = resolve_plan(PLAN.replace(stragglers=[{"nodes": [1], "slowdown": 2}]))
    assert compare_hardware(plan, H100, 2) == compare_hardware(plan, "", None) == []
    assert "equally fast" in compare_hardware(plan, H100, None)[0]
