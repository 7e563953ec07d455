"""A site's stated ring step and bus bandwidth, and the shared fabric that stands in for them."""

import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.simulator.output.reporting.calibration_notes import list_fit_findings
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.intervals.shared_fabric import (
    shared_fabric_variant,
    with_network,
)
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.primitives.workload import Message
from tests.findings import describe

BY_NODES = {"2": "362 GB/s", "8": "100 GB/s"}
STATED = {"ring_step": "16 us", "bus_bandwidth": BY_NODES}


def benchmark(pattern="all-reduce", size="16 GiB", nodes=8, cluster=None, **network):
    hardware = {"device": "h100", "nodes": nodes, "gpus_per_node": 8, "network": network}
    tables = {
        "collective": {"pattern": pattern, "size": size},
        "cluster": hardware | (cluster or {}),
    }
    return predict_collective(CollectivePlan.from_mapping(tables))


def on_shared_fabric(plan):
    variant = shared_fabric_variant(plan.cluster, plan.built_cluster, plan.profile)
    return variant and with_network(plan, variant)


def training_plan(nodes=8, network=None, **tables):
    cluster = {"device": "h100", "nodes": nodes, "gpus_per_node": 8}
    return Plan.from_mapping(
        {
            "model": {"name": "gpt2", "layers": 2, "attention": "flash"},
            "batch": {"global": 8 * nodes, "micro": 1},
            "cluster": cluster | ({"network": network} if network else {}),
            **tables,
        }
    )


@pytest.mark.parametrize("key", ["ring_step", "latency"])
@pytest.mark.parametrize("microseconds", [16, 50])
def test_small_all_gather_advances_at_the_stated_step(key, microseconds):
    network = {"link": "infiniband-ndr", "nics_per_node": 8, key: f"{microseconds} us"}
    result = benchmark("all-gather", "128 MiB", 128, **network)
    assert result.time_s == pytest.approx(1023 * microseconds * 1e-6)


def test_latency_of_perlmutter_gives_its_ring_step_with_the_default_nic():
    result = benchmark("all-gather", "128 MiB", 128, link="infiniband-ndr", latency="16 us")
    assert result.time_s == pytest.approx(16e-3, rel=0.05)


def test_milliseconds_of_latency_are_paid_only_by_the_hops_between_nodes():
    """As in Bagua's measurements, which are six times too fast for 5 ms in each of 254 steps."""
    result = benchmark("all-gather", "1 MiB", 16, link="ethernet-100", latency="5 ms")
    assert result.time_s == pytest.approx(16 * 5e-3, rel=0.15)


def test_stated_ring_step_replaces_the_default_one_in_both_directions():
    default, short = (
        benchmark("all-gather", "1 MiB", 128, **keys).time_s for keys in ({}, {"ring_step": "2 us"})
    )
    assert (default, short) == pytest.approx((1023 * 3.4e-6, 1023 * 2e-6), rel=0.03)


@pytest.mark.parametrize("cluster", [{}, {"backend": "open-mpi"}, {"device": "tpu-v5p"}])
def test_ring_step_holds_for_every_library(cluster):
    result = benchmark("all-gather", "64 MiB", 8, cluster, ring_step="5 ms")
    assert result.time_s == pytest.approx(63 * 5e-3)


@pytest.mark.parametrize("topology", ["switch", "star"])
@pytest.mark.parametrize(("nodes", "expected"), [(2, 362e9), (4, 190e9), (8, 100e9), (16, 100e9)])
def test_large_all_reduce_reaches_the_stated_bus_bandwidth(topology, nodes, expected):
    result = benchmark(nodes=nodes, topology=topology, bus_bandwidth=BY_NODES)
    assert result.busbw == pytest.approx(expected, rel=0.02)


def test_stated_bus_bandwidth_lifts_assumed_limits_up_to_the_line_rate():
    default, reached, other_hardware = (
        benchmark(link="ethernet-100", **keys).busbw
        for keys in ({}, {"bus_bandwidth": "12 GB/s"}, {"bus_bandwidth": "90 GB/s"})
    )
    assert reached == pytest.approx(12e9, rel=0.03)
    assert 2 * default < reached < other_hardware < 12.5e9


def test_table_of_faster_nics_is_capped_and_reported():
    network = {"link": "ethernet-100", "nics_per_node": 4}
    assert benchmark(bus_bandwidth=BY_NODES, **network).busbw == pytest.approx(50e9, rel=0.02)
    (warning,) = describe(list_fit_findings([training_plan(network=network | STATED)]))
    assert "more than a node's NICs carry" in warning
    assert not describe(list_fit_findings([training_plan(network=STATED)]))


def test_more_nics_help_until_they_reach_the_stated_bandwidth():
    rates = [benchmark(nics_per_node=n, bus_bandwidth=BY_NODES).busbw for n in (1, 2, 4, 8)]
    assert rates == pytest.approx([50e9, 100e9, 100e9, 100e9], rel=0.03)


def test_node_counts_are_hosts_in_nvlink_racks():
    racks = {"device": "gb200", "gpus_per_node": 4}
    table = {"16": "800 GB/s", "32": "500 GB/s", "64": "300 GB/s"}
    rates = [benchmark(nodes=n, cluster=racks, bus_bandwidth=table).busbw for n in (32, 64)]
    assert rates == pytest.approx([500e9, 300e9], rel=0.02)


def test_stated_bandwidth_replaces_the_site_slowdown_of_training():
    def bus_bandwidth(network):
        plan = resolve_plan(training_plan(network=network))
        time = build_cost_model(plan).message_time(Message("all", "all-reduce", "data", 16e9))
        return 2 * 63 / 64 * 16e9 / time

    assert bus_bandwidth(None) < 320e9
    assert bus_bandwidth({"bus_bandwidth": "350 GB/s"}) == pytest.approx(350e9, rel=0.02)
    assert bus_bandwidth({"bus_bandwidth": BY_NODES}) == pytest.approx(100e9, rel=0.02)


KINDS_OF_TRAFFIC = {
    "all-reduce": {},
    "fsdp": {"parallelism": {"zero": 3}},
    "pipeline": {"parallelism": {"pipeline": 2}},
    "ring attention": {"parallelism": {"context": 16}},
    "servers": {"synchronization": {"scheme": "parameter-server"}},
    "gossip": {"synchronization": {"scheme": "gossip", "workers": 4}},
}


@pytest.mark.parametrize("tables", KINDS_OF_TRAFFIC.values(), ids=KINDS_OF_TRAFFIC)
def test_stated_bandwidth_slows_all_traffic_alike_on_a_switch_and_a_star(tables):
    def step_time(engine="event", **network):
        return simulate(training_plan(4, network, **tables), engine=engine).step_time_s

    slow = {"bus_bandwidth": {"2": "2 GB/s", "4": "1 GB/s"}}
    on_switch = step_time(**slow)
    assert on_switch > 1.5 * step_time()
    assert on_switch > 1.2 * step_time(bus_bandwidth="2 GB/s") or "parallelism" in tables
    assert step_time("analytical", **slow) == pytest.approx(on_switch, rel=0.05)
    assert step_time(topology="star", **slow) == pytest.approx(on_switch, rel=0.25)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"1": "400 GB/s"}, "node count '1'"),
        ({"many": "400 GB/s"}, "node counts from 2"),
        ({"2": 400}, "with a unit"),
        ({"2": "0 GB/s"}, "is zero"),
        (["400 GB/s"], "expected a table"),
    ],
)
def test_invalid_table_names_its_key(value, message):
    with pytest.raises(PlanError, match=f"(?s)cluster.network.bus_bandwidth.*{message}"):
        training_plan(network={"bus_bandwidth": value})


def test_table_survives_saving_and_takes_single_entries(tmp_path):
    plan = training_plan(network=STATED).replace({"cluster.network.bus_bandwidth.4": "150 GB/s"})
    plan.save(tmp_path / "plan.toml")
    loaded = Plan.load(tmp_path / "plan.toml")
    assert loaded.cluster.network.bus_bandwidth == ((2, 362e9), (4, 150e9), (8, 100e9))
    assert loaded.content_hash == plan.content_hash


def test_shared_fabric_has_the_median_of_the_playbook_until_a_quarter_is_stated():
    """Its all-reduce of 1 GiB on 64 nodes has a median bus bandwidth of 32.9 GB/s."""
    for keys in ({}, STATED):
        result = benchmark(size="1 GiB", nodes=64, **keys)
        plan = result.plan
        variant = shared_fabric_variant(plan.cluster, plan.build_cluster(), result.profile)
        shared = predict_collective(plan.replace(variant.changes))
        assert shared.busbw == pytest.approx(32.9e9, rel=0.03)
        assert result.uncertainty.get_range("shared-fabric").high > 1
    stated = benchmark(size="1 GiB", nodes=32, **STATED)  # 8 nodes were measured
    assert stated.uncertainty.get_range("shared-fabric") == (1, 1)


def test_shared_fabric_fills_in_only_what_the_plan_leaves_open():
    def shared(nodes=8, **network):
        plan = on_shared_fabric(resolve_plan(training_plan(nodes, network)))
        return plan and plan.built_cluster.network

    assert shared(nodes=1) is None
    assert shared(**STATED) is None
    assert shared().ring_step == pytest.approx(16e-6)
    assert shared(latency="50 us").ring_step == pytest.approx(50e-6)
    assert shared(ring_step="9 us").ring_step == pytest.approx(9e-6)
    assert shared(bus_bandwidth=BY_NODES).bus_bandwidth == ((2, 362e9), (8, 100e9))


@pytest.mark.parametrize("link", ["infiniband-ndr", "roce-100", "ethernet-25"])
@pytest.mark.parametrize("nodes", [2, 64])
def test_shared_fabric_is_never_faster(link, nodes):
    tuned = resolve_plan(training_plan(nodes, {"link": link, "nics_per_node": 1}))
    for pattern in ("all-reduce", "all-gather"):
        for size in (1e5, 1e9):
            message = Message(pattern, pattern, "data", size)
            before, after = (
                build_cost_model(plan).message_time(message)
                for plan in (tuned, on_shared_fabric(tuned))
            )
            # A tuned site's losses also stretch a tree's limit per channel; a stated rate does not.
            tolerance = 0.02 if (pattern, size) == ("all-reduce", 1e5) else 1e-9
            assert after >= before * (1 - tolerance)
