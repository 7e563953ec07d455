"""Fitting a site's ring step and bus bandwidth by node count to nccl-tests logs."""

import tomllib

import pytest

from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.profiles.profile_file import load_profile
from tests.calibration.nccl_tests.test_nccl_tests import make_log

# The site follows a power law, and its times come from a formula of their own, not from the model.
BUS_BANDWIDTHS = {2: 320e9, 4: 226e9, 8: 160e9, 32: 80e9}
HELD_OUT_NODES = 4
RING_STEP = 16e-6
SIZES = [2**power for power in (16, 20, 25, 29, 33)]


def planted_time(pattern, size, nodes):
    ranks, rate = 8 * nodes, BUS_BANDWIDTHS[nodes]
    transfer_time = (ranks - 1) / ranks * size / rate
    if pattern == "all-reduce":
        return 30e-6 * nodes.bit_length() + 2 * transfer_time
    return max((ranks - 1) * RING_STEP, ranks * 2e-6 + transfer_time)


def predict(pattern, size, nodes, profile, **network):
    cluster = {"device": "h100", "nodes": nodes, "gpus_per_node": 8, "profile": str(profile)}
    tables = {"collective": {"pattern": pattern, "size": f"{size} B"}}
    return predict_collective(
        CollectivePlan.from_mapping(tables | {"cluster": cluster | {"network": network}})
    )


@pytest.fixture(scope="module")
def profile(tmp_path_factory):
    folder, paths = tmp_path_factory.mktemp("logs"), []
    for pattern, passes, operation in (("all-reduce", 2, "sum"), ("all-gather", 1, "none")):
        for nodes in sorted(BUS_BANDWIDTHS.keys() - {HELD_OUT_NODES}):
            times = {size: 1e6 * planted_time(pattern, size, nodes) for size in SIZES}
            text = make_log(
                times, nodes, "NVIDIA H100 80GB HBM3", passes=passes, operation=operation
            )
            paths.append(folder / f"{pattern}-{nodes}.log")
            paths[-1].write_text(text)
    fit_log(paths, folder / "links.toml")
    return folder / "links.toml"


def test_profile_holds_the_planted_values_and_names_its_version(profile):
    fit = load_profile(str(profile)).links["infiniband-ndr"]
    assert tomllib.loads(profile.read_text())["format"] == 11
    assert fit.ring_step == pytest.approx(RING_STEP, rel=0.01)
    expected = {nodes: rate for nodes, rate in BUS_BANDWIDTHS.items() if nodes != HELD_OUT_NODES}
    assert dict(fit.bus_bandwidth) == pytest.approx(expected, rel=0.05)


@pytest.mark.parametrize("nodes", BUS_BANDWIDTHS)
@pytest.mark.parametrize("pattern", ["all-reduce", "all-gather"])
def test_profile_predicts_every_log_and_the_node_count_held_out(profile, pattern, nodes):
    errors = [
        abs(predict(pattern, size, nodes, profile).time_s / planted_time(pattern, size, nodes) - 1)
        for size in SIZES
    ]
    assert errors[-1] < 0.04
    assert sorted(errors)[len(errors) // 2] < 0.05
    assert max(errors) < 0.2


def test_plan_overrides_the_profile_and_neither_reaches_a_shared_fabric(profile):
    stated = predict("all-gather", 2**34, 32, profile, bus_bandwidth="200 GB/s")
    assert stated.busbw == pytest.approx(200e9, rel=0.05)
    small = predict("all-gather", 2**16, 32, profile, ring_step="40 us")
    assert small.time_s == pytest.approx(255 * 40e-6)
    uncertainty = predict("all-gather", 2**34, 64, profile).uncertainty
    assert uncertainty.get_range("shared-fabric") == (1, 1)
