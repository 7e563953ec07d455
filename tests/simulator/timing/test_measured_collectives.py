"""Networks share one basis, PCIe follows the typical host, and overlap exposes no extra time."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.intervals.table import load_table

GB = 1e9
LINKS = ("infiniband-ndr", "roce-400", "efa-400")
PCIE_LOG_PROFILE = """base = "ada"
basis = "a log"
[links.pcie-4-x16]
efficiency = "0.8"
start = "10 us"
hop = "5 us"
transfer = "15 us"
"""


def collective(pattern="all-reduce", size="1 GiB", ranks=None, **cluster):
    table = {"pattern": pattern, "size": size} | ({"ranks": ranks} if ranks else {})
    sections = {"collective": table, "cluster": {"gpus_per_node": 8, **cluster}}
    return predict_collective(CollectivePlan.from_mapping(sections))


def training(cluster, batch=8, **parallelism):
    sections = {
        "model": {"name": "gpt2", "vocabulary": 50304},
        "batch": {"global": batch, "micro": 1},
    }
    return simulate(Plan.from_mapping(sections | {"cluster": cluster, "parallelism": parallelism}))


def names_pcie(result):
    return load_table().unknowns["pcie"].title in " ".join(result.text().split())


@pytest.mark.parametrize("device", ["h100", "h200", "b200", "gb200-186gb", "mi355x"])
@pytest.mark.parametrize("pattern", ["all-reduce", "all-gather", "all-to-all"])
def test_networks_of_equal_line_rate_differ_only_in_latency(device, pattern):
    def times(size):
        networks = ({"link": link, "nics_per_node": 8} for link in LINKS)
        return [
            collective(pattern, size, device=device, nodes=4, network=network).time_s
            for network in networks
        ]

    for size in ("1 MiB", "64 MiB", "64 GiB"):
        infiniband, roce, efa = times(size)
        assert infiniband == pytest.approx(roce)
        assert infiniband <= efa
    assert efa == pytest.approx(infiniband, rel=0.01)


def test_infiniband_and_roce_tie_on_a100():
    infiniband, roce = (
        collective(device="a100-sxm4-80gb", nodes=4, network={"link": link}).time_s
        for link in ("infiniband-hdr", "roce-200")
    )
    assert infiniband == pytest.approx(roce)


def test_small_chunks_circle_a_wide_ring_at_the_pace_of_the_network():
    for nodes in (16, 128):
        result = collective("all-gather", f"{256 * 8 * nodes} KiB", device="h100", nodes=nodes)
        assert result.time_s / (8 * nodes - 1) == pytest.approx(6.2e-6)


@pytest.mark.parametrize("engine", ["event", "analytical"])
def test_a_pipeline_warm_up_is_not_charged_to_overlapped_all_gathers(engine):
    def run(link):
        sections = {
            "model": {"name": "qwen3-235b-a22b"},
            "batch": {"global": 4096, "micro": 1},
            "parallelism": {"pipeline": 8, "expert": 32, "balance": "time"},
            "training": {"library": "megatron-bridge", "moe_dispatcher": "deepep"},
            "cluster": {"gpu": "h200", "nodes": 32, "gpus_per_node": 8, "network": {"link": link}},
        }
        return simulate(Plan.from_mapping(sections), engine=engine)

    infiniband, roce, efa = map(run, LINKS)
    assert infiniband.step_time_s == pytest.approx(roce.step_time_s)
    assert infiniband.step_time_s < efa.step_time_s
    gathers = [stats for stats in infiniband.messages[0] if stats.kind.op == "all-gather"]
    assert 0 < sum(stats.exposed_s for stats in gathers) < sum(stats.alone_s for stats in gathers)


@pytest.mark.parametrize("device", ["l40s", "rtx-4090"])
def test_pcie_bandwidth_falls_with_the_group_size(device):
    pair, four, eight = (collective(device=device, ranks=ranks).busbw for ranks in (2, 4, 8))
    assert pair > 1.3 * four > 1.3**2 * eight
    assert collective(device=device, gpus_per_node=2).busbw == pytest.approx(pair)


def test_peer_to_peer_is_faster_than_host_memory_and_the_range_holds_measured_hosts():
    stock = collective(device="rtx-4090").busbw
    assert stock < collective(device="l40s").busbw
    assert collective(device="rtx-4090", peer_to_peer=True).busbw == pytest.approx(20.6 * GB, 0.1)
    pcie = load_table().unknowns["pcie"]
    assert stock / pcie.slow < 2.4 * GB < 14.9 * GB < stock / pcie.fast


def test_a_strided_group_spans_the_host_and_an_adjacent_one_does_not():
    result = training({"device": "l40s", "gpus_per_node": 8}, tensor=2)
    groups = {
        stats.kind.axis: stats.kind.bytes * stats.count * (1 - 1 / stats.kind.ranks) / stats.alone_s
        for stats in sorted(result.messages[0], key=lambda stats: stats.kind.bytes)
    }
    assert groups["tensor"] > 1.3 * groups["data"]


def test_reports_name_the_host_only_where_unmeasured_pcie_matters(tmp_path):
    pcie = {"device": "l40s", "gpus_per_node": 8}
    assert names_pcie(training(pcie))
    assert names_pcie(simulate(collective(**pcie).plan))
    profile = tmp_path / "links.toml"
    profile.write_text(PCIE_LOG_PROFILE)
    slow_network = {"nodes": 2, "network": {"link": "ethernet-1"}}
    for change in ({"profile": str(profile)}, {"device": "h100"}, slow_network):
        assert not names_pcie(training(pcie | change, batch=16))
        assert not names_pcie(simulate(collective(**pcie | change).plan))
    assert not names_pcie(training(pcie, batch=8192))
    assert not names_pcie(training(pcie | {"gpus_per_node": 1}))


def test_a_fitted_pcie_link_replaces_the_typical_host(tmp_path):
    profile = tmp_path / "links.toml"
    profile.write_text(PCIE_LOG_PROFILE)
    for ranks in (2, 8):
        fitted = collective(device="l40s", ranks=ranks, profile=str(profile))
        assert fitted.busbw == pytest.approx(0.8 * 31 * GB, rel=0.01)
