"""TCP has the same limits at all line rates, and a site's own limit is in its profile."""

from itertools import pairwise

import pytest

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective

LINE_RATES = (1, 10, 25, 40, 50, 100, 200, 400, 800)


def collective_time(pattern="all-reduce", gpus_per_node=8, profile=None, **network):
    cluster = {"device": "a100", "nodes": 2, "gpus_per_node": gpus_per_node}
    cluster |= {"network": {"nics_per_node": 1} | network} | (
        {"profile": profile} if profile else {}
    )
    collective = {"pattern": pattern, "size": "1 GiB"}
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    return predict_collective(plan).time_s


@pytest.mark.parametrize("pattern", ["all-reduce", "all-gather", "all-to-all", "broadcast"])
@pytest.mark.parametrize(("gpus_per_node", "nics"), [(1, 1), (8, 1), (8, 8)])
def test_faster_ethernet_is_never_slower(pattern, gpus_per_node, nics):
    times = [
        collective_time(pattern, gpus_per_node, link=f"ethernet-{rate}", nics_per_node=nics)
        for rate in LINE_RATES
    ]
    assert all(faster <= 1.001 * slower for slower, faster in pairwise(times))


def test_links_beyond_the_hosts_limit_take_the_same_time():
    times = [collective_time(link=f"ethernet-{rate}") for rate in (40, 50, 100)]
    assert times == pytest.approx([0.365] * 3, rel=0.02)


@pytest.mark.parametrize("nics", [4, 8])
def test_hosts_with_many_nics_reach_the_measured_bus_bandwidth(nics):
    """Two such nodes reached 10 to 12 GB/s when NCCL fell back to TCP."""
    network = {"link": "ethernet-400", "nics_per_node": nics}
    cluster = {"device": "gh200-96gb", "nodes": 2, "gpus_per_node": 4, "network": network}
    collective = {"pattern": "all-reduce", "size": "2 GB"}
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    assert 8e9 < 1.75 * 2e9 / predict_collective(plan).time_s < 13e9


def test_benchmarked_nics_may_exceed_the_assumed_limit_of_a_host(tmp_path):
    path = tmp_path / "site.toml"
    path.write_text(
        'format = 4\nbasis = "a test"\nbase = "a100"\n[links.ethernet-100]\nefficiency = 0.25\n'
        'start = "20 us"\nhop = "10 us"\ntransfer = "20 us"\nnics = 4'
    )
    time = collective_time(link="ethernet-100", nics_per_node=4, profile=str(path))
    assert time == pytest.approx(2**30 / 12.5e9, rel=0.15)


@pytest.mark.parametrize("topology", ["switch", "star"])
def test_sockets_multiply_the_limit_of_a_connection_up_to_that_of_the_nic(topology):
    """Each socket of the ring's two connections has 4 MiB in flight for a round trip of 10 ms."""
    network = {"link": "ethernet-100", "latency": "5 ms", "topology": topology}
    one, two, most = (collective_time(gpus_per_node=1, sockets=n, **network) for n in (1, 2, 64))
    assert one == collective_time(gpus_per_node=1, **network)
    assert [one, two] == pytest.approx([1.28, 0.64], rel=0.05)
    assert most == pytest.approx(2**30 / 3.2e9, rel=0.05)


@pytest.mark.parametrize("link", ["ethernet-25", "ethernet-100"])
def test_limit_of_a_site_holds_at_all_line_rates(tmp_path, link):
    path = tmp_path / "site.toml"
    path.write_text(
        'format = 6\nbasis = "a test"\nbase = "a100"\n[constants]\ntcp_collective_rate = "1 GB/s"'
    )
    assert collective_time(link=link, profile=str(path)) == pytest.approx(2**30 / 1e9, rel=0.1)
