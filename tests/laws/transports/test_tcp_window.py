"""TCP's window limits a long path alike, wherever the plan states its latency."""

import json

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.primitives.workload import Message
from tests.laws.transports.test_transport import MESSAGE_KINDS

WAYS = ("link", "sites", "edge", "hops")
SOCKETS = "cluster.network.sockets"


@pytest.fixture
def two_hosts(tmp_path):
    """Return a builder of two hosts that are 50 ms apart, written in one of `WAYS`."""
    path, edge = tmp_path / "graph.json", {"source": 0, "target": 1, "latency": "50 ms"}
    path.write_text(json.dumps({"nodes": [{"id": 0}, {"id": 1}], "edges": [edge]}))

    def build(way, gpus=1, nics=1, **network):
        network = {"link": "ethernet-10", "nics_per_node": nics} | network
        network |= {
            "link": {"latency": "50 ms"},
            "edge": {"topology": "file", "file": str(path)},
            "hops": {"topology": "star", "hop_latency": "25 ms"},
        }.get(way, {})
        sites = {"count": 2, "bandwidth": f"{10 * nics} Gbit/s", "latency": "50 ms"}
        cluster = {"device": "h100", "nodes": 2, "gpus_per_node": gpus, "network": network}
        return cluster | ({"sites": sites} if way == "sites" else {})

    return build


def training_plan(cluster, **sections):
    model = {"name": "qwen2.5-0.5b", "sequence_length": 4096}
    plan = {"model": model, "batch": {"global": 8, "micro": 4}, "cluster": cluster}
    return Plan.from_mapping(plan | sections)


def collective_plan(cluster, pattern="all-reduce"):
    has_tree = pattern == "all-reduce" and cluster["gpus_per_node"] > 1
    algorithm = "double-binary-tree" if has_tree else "library"
    collective = {"pattern": pattern, "size": "4 GB", "algorithm": algorithm}
    return CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})


@pytest.mark.parametrize("pattern", ["all-reduce", "all-gather", "all-to-all", "broadcast"])
@pytest.mark.parametrize(("gpus", "nics"), [(1, 1), (8, 1), (8, 4)])
def test_collectives_agree(two_hosts, pattern, gpus, nics):
    plans = (collective_plan(two_hosts(way, gpus, nics), pattern) for way in WAYS)
    first, *others = (simulate(plan).prediction.time_s for plan in plans)
    # NCCL's tuning model, which times the switch, has a tree lose a little more.
    assert others == pytest.approx([first] * 3, rel=0.1)


@pytest.mark.parametrize("engine", ["event", "analytical"])
@pytest.mark.parametrize("kind", MESSAGE_KINDS)
def test_steps_agree(two_hosts, kind, engine):
    plans = (training_plan(two_hosts(way), **MESSAGE_KINDS[kind]) for way in WAYS)
    first, *others = (simulate(plan, engine=engine).step_time_s for plan in plans)
    # A link's own latency also delays the launch of each collective.
    assert others == pytest.approx([first] * 3, rel=0.2)


def test_a_faster_link_between_sites_does_not_slow_a_tree_that_waits_for_its_window(two_hosts):
    cluster = two_hosts("sites", gpus=2, link="ethernet-100")
    tree = {"pattern": "all-reduce", "size": "100 MB", "algorithm": "double-binary-tree"}
    times = []
    for rate in (5, 20, 100):
        cluster["sites"]["bandwidth"] = f"{rate} Gbit/s"
        plan = CollectivePlan.from_mapping({"collective": tree, "cluster": cluster})
        times.append(simulate(plan).prediction.time_s)
    assert times == pytest.approx([times[0]] * 3)


def test_link_between_workers_has_the_window_too(two_hosts):
    sync = {"scheme": "local-sgd"}
    stated = sync | {"bandwidth": "10 Gbit/s", "latency": "50 ms"}
    by_link = simulate(training_plan(two_hosts("link"), synchronization=sync))
    by_workers = simulate(training_plan(two_hosts(None), synchronization=stated))
    assert by_workers.step_time_s == pytest.approx(by_link.step_time_s, rel=0.02)


def test_estimate_of_a_search_has_the_window_between_sites(two_hosts):
    cost_model = partition_plan(resolve_plan(training_plan(two_hosts("sites")))).cost_model
    time = cost_model.message_time(Message("gradients", "all-reduce", "data", 1e9))
    assert time == pytest.approx(1e9 / (2 * 4 * 2**20 / 0.1), rel=0.02)


@pytest.mark.parametrize("way", WAYS)
def test_window_is_an_assumption_until_the_plan_states_its_sockets(two_hosts, way):
    result = simulate(training_plan(two_hosts(way)))
    (window,) = (each for each in result.assumptions if each.key == SOCKETS)
    assert window.time_ratio < 0.3
    assert "TCP window of 4 MiB" in " ".join(result.text().split())
    assert SOCKETS in simulate(collective_plan(two_hosts(way))).text()
    stated = simulate(training_plan(two_hosts(way, sockets=16)))
    assert stated.step_time_s == pytest.approx(window.step_time_s)
    assert SOCKETS not in {each.key for each in stated.assumptions}


def test_sweep_names_the_window_if_it_limits_any_point(two_hosts):
    plan = training_plan(two_hosts("sites"))
    assert (
        "one socket per connection"
        in scale(plan, {"cluster.sites.latency": ["0.1 ms", "50 ms"]}).text()
    )
    assert "window" not in scale(plan, {"cluster.sites.latency": ["0.1 ms", "0.2 ms"]}).text()


def test_rdma_has_no_window(two_hosts):
    result = simulate(collective_plan(two_hosts("sites", link="roce-10")))
    assert result.prediction.time_s < 5
    assert SOCKETS not in result.text()
