"""NVLink limits an all-reduce on two H100 nodes, so its log is only a lower bound on the NICs."""

import pytest

from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective

# Made up, in µs by the power of two of the size. It ends at the 430 GB/s of NVIDIA/nccl issue 1221,
# whose cluster reached 320 GB/s on four nodes.
HEALTHY = {12: 30.0, 15: 30.2, 18: 31.9, 21: 45.1, 24: 142.6, 27: 744.5, 30: 4867.8, 33: 37425.0}
# Two AWS p5 nodes (aws-samples/awsome-distributed-training, micro-benchmarks/nccl-tests).
EFA = {13: 81.44, 16: 135.1, 20: 123.2, 24: 298.1, 26: 601.5, 28: 1468.2, 30: 4607.6, 33: 33605.0}


def fit(folder, times, link="roce-400", slowdown=1.0):
    """Return the profile and the report of a log whose transfers take `slowdown` times as long."""
    lines = ["# all_reduce_perf"]
    lines += [f"# Rank {k} Pid 1 on node{k // 8} device {k % 8} [0x00] h100" for k in range(16)]
    latency = min(times.values())
    for power, time in times.items():
        size = 2**power
        slowed = latency + slowdown * (time - latency)
        figures = f"{slowed:.2f} {size / slowed / 1e3:.2f} {1.875 * size / slowed / 1e3:.2f}"
        lines.append(f"{size} {size // 4} float sum -1 {figures} 0 {figures} 0")
    log = folder / "nccl.log"
    log.write_text("\n".join(lines))
    report = []
    overrides = [f"cluster.network.link={link}", "cluster.network.nics_per_node=8"]
    fit_log([log], folder / "links.toml", overrides, report.append)
    return folder / "links.toml", "\n".join(report)


def all_reduce(nodes, profile=None, link="roce-400", device="h100"):
    cluster = {"device": device, "nodes": nodes, "gpus_per_node": 8}
    cluster["network"] = {"link": link, "nics_per_node": 8}
    if profile:
        cluster["profile"] = str(profile)
    tables = {"collective": {"pattern": "all-reduce", "size": "8 GiB"}, "cluster": cluster}
    return predict_collective(CollectivePlan.from_mapping(tables))


def highest_busbw(result):
    return result.busbw / result.uncertainty.interval.low


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("healthy"), HEALTHY)


def test_healthy_pair_does_not_become_a_slow_network(healthy):
    profile, report = healthy
    assert all_reduce(2, profile).busbw == pytest.approx(430e9, rel=0.01)
    four_nodes = all_reduce(4, profile)
    assert 290e9 < four_nodes.busbw < 370e9
    assert four_nodes.uncertainty.interval.contains(four_nodes.busbw / 320e9)
    assert "only a lower bound on the NICs" in report


def test_limit_within_nodes_is_not_that_of_another_gpu(healthy):
    assert all_reduce(2, healthy[0], device="b200").busbw > 1.2 * 430e9


def test_log_that_beats_the_prediction_does_not_slow_more_nodes(tmp_path):
    profile, _ = fit(tmp_path, EFA, "efa-400")
    assert all_reduce(2, profile, "efa-400").busbw == pytest.approx(479e9, rel=0.02)
    usual = all_reduce(16, link="efa-400").busbw
    assert all_reduce(16, profile, "efa-400").busbw == pytest.approx(usual, rel=0.1)


def test_interval_of_a_doubtful_log_reaches_healthy_nics(tmp_path):
    profile, _ = fit(tmp_path, HEALTHY, slowdown=1.12)
    four_nodes = all_reduce(4, profile)
    assert four_nodes.busbw < 290e9
    assert highest_busbw(four_nodes) > 320e9


def test_log_far_below_the_limit_of_nvlink_is_followed(tmp_path):
    profile, report = fit(tmp_path, HEALTHY, slowdown=2.0)
    assert all_reduce(2, profile).busbw == pytest.approx(215e9, rel=0.03)
    assert highest_busbw(all_reduce(4, profile)) < 180e9
    assert "lower bound" not in report
