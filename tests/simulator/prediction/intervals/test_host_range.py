"""A TCP host that nobody has measured widens the intervals of times and the ranges of ratios."""

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty

NETWORK = {"link": "ethernet-50", "nics_per_node": 1}
VGG = Plan.from_mapping(
    {
        "model": {"name": "vgg16"},
        "batch": {"global": 1024, "micro": 32},
        "training": {"library": "horovod", "precision": "fp32"},
        "cluster": {"device": "t4", "nodes": 8, "gpus_per_node": 4, "network": NETWORK},
    }
)
GPT = Plan.from_mapping(
    {
        "model": {"name": "gpt2"},
        "batch": {"global": 16, "micro": 4},
        "cluster": {"device": "a100", "nodes": 4, "gpus_per_node": 1, "network": NETWORK},
    }
)


@pytest.fixture
def measured_host(tmp_path):
    """Return a profile that states the typical host's rate, so that only ranges change."""
    path = tmp_path / "site.toml"
    path.write_text(
        'format = 6\nbasis = "a test"\nbase = "a100"\n[constants]\ntcp_collective_rate = "4 GB/s"'
    )
    return {"cluster.profile": str(path)}


def host_range(plan):
    return get_uncertainty(simulate(plan)).get_range("tcp")


def test_interval_holds_the_step_that_autodist_measured():
    low, high = simulate(VGG).interval_s
    assert low < 1.08 < high


@pytest.mark.parametrize("scheme", ["all-reduce", "parameter-server", "gossip", "local-sgd"])
def test_every_scheme_widens_unless_the_host_is_measured(scheme, measured_host):
    plan = GPT.replace(scheme=scheme)
    unknown, measured = simulate(plan), simulate(plan.replace(measured_host))
    assert unknown.step_time_s == pytest.approx(measured.step_time_s)
    assert unknown.interval_s[1] > 1.5 * measured.interval_s[1]
    assert unknown.interval_s[0] <= measured.interval_s[0]
    (row,) = scale(plan, {"cluster.nodes": [4]}).rows
    assert (row["interval_low_s"], row["interval_high_s"]) == pytest.approx(unknown.interval_s)


@pytest.mark.parametrize("scheme", ["all-reduce", "gossip"])
def test_ratio_to_another_network_widens_towards_the_slow_host(scheme, measured_host):
    over = {"cluster.network.link": ["roce-50", "ethernet-50"]}
    plan = GPT.replace(scheme=scheme)
    unknown, measured = (scale(each, over).rows[1] for each in (plan, plan.replace(measured_host)))
    assert unknown["speedup_low"] < 0.5 * measured["speedup_low"]


def test_small_collective_depends_on_the_host_less_than_a_large_one():
    cluster = {"device": "a100", "nodes": 2, "network": NETWORK}
    plans = (
        CollectivePlan.from_mapping(
            {"collective": {"pattern": "all-reduce", "size": size}, "cluster": cluster}
        )
        for size in ("64 B", "1 GB")
    )
    small, large = (simulate(plan).prediction.uncertainty.get_range("tcp").high for plan in plans)
    assert small < 1.1
    assert large == pytest.approx(8, rel=0.1)


def test_slow_link_hides_the_host():
    fast, slow = host_range(GPT.replace(link="ethernet-1"))
    assert fast == 1 < slow < 1.3


@pytest.mark.parametrize(
    "changes",
    [
        {"cluster.nodes": 1},
        {"cluster.network.link": "roce-50"},
        {"cluster.network.bus_bandwidth": {"2": "2 GB/s"}},
        {"cluster.network.link": "ethernet-10", "cluster.profile": "aws-p3-tcp"},
    ],
)
def test_no_range_without_an_unmeasured_tcp_host(changes):
    assert host_range(GPT.replace(changes)) == (1, 1)


@pytest.mark.parametrize("device", ["l40s", "a100-pcie-80gb", "h100-pcie-80gb"])
def test_a_newer_generation_of_pcie_is_faster(device):
    plan = Plan(model="gpt2", global_=8, micro=1, zero=3, device=device, gpus_per_node=8)
    fabrics = ("pcie-3-x16", "pcie-4-x16", "pcie-5-x16")
    old, middle, new = (simulate(plan.replace(fabric=name)).step_time_s for name in fabrics)
    assert old > middle > new
