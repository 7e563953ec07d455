"""A run on another device or number of nodes than the plan's says so, and scores no time."""

import json
from dataclasses import replace

import pytest

pytest.importorskip("torch")

import rehearsal
from rehearsal import Plan
from rehearsal.calibration.backend.validating.hardware_match import compare_hardware
from rehearsal.calibration.from_run.measurement_reader import read_measurement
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
    heading, *differences = result.text().splitlines()[:3]
    assert heading.startswith("Times are not compared")
    assert [line.strip() for line in differences] == DIFFERENCES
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
