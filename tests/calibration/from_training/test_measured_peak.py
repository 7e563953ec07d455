"""A job that has run with a measured peak is no OOM risk, but a job like it still is."""

import pytest

from rehearsal import Plan, calibrate, scale, simulate
from tests.calibration.from_training.calibration_helpers import with_profile

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3.2-1b", "sequence_length": 2048},
        "batch": {"global": 80, "micro": 10},
        "parallelism": {"zero": 0, "recompute": "none"},
        "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 8},
    }
)


def calibrated(folder, plan):
    calibrate([(plan, "0.44 s, 70 GiB")], target=plan).save(folder / "site.toml")
    return with_profile(plan, folder / "site.toml")


@pytest.fixture(scope="module")
def measured(tmp_path_factory):
    return calibrated(tmp_path_factory.mktemp("site"), PLAN)


def test_measured_job_fits_in_every_output(measured):
    result = simulate(measured)
    content = result.to_json()
    assert (content["fits"], content["allocator_retry_risk"]) == ("yes", False)
    assert content["memory_interval_bytes"][1] <= content["memory_capacity_bytes"]
    assert "fits: peak 70.0 GiB" in result.text()
    points = scale(measured, over={"nodes": [1, 2]}, weak=True).points
    assert [point.measures.memory_verdict for point in points] == ["yes", "close"]


@pytest.mark.parametrize("changes", [{"micro": 11, "global": 88}, {"model.dropout": True}], ids=str)
def test_another_job_keeps_its_risk(measured, changes):
    result = simulate(measured.replace(changes))
    assert 1.16 * result.memory_peak_bytes > result.memory_device.memory
    assert result.fits == "close"


def test_job_whose_samples_vary_keeps_its_risk(tmp_path):
    varying = PLAN.replace({"batch.mean_length": 1500, "batch.padding": "longest"})
    assert simulate(calibrated(tmp_path, varying)).fits == "close"
