"""Mapping messages to links: ring orders, algorithms, and failed or degraded links."""

import json

import pytest

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.api import simulate
from rehearsal.simulator.cli import main
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.conftest import disable_nccl_model
from tests.samples.small_plans import make_networked_plan
from tests.simulator.reports import explained_report

RTOL = 1e-9
LARGE_MODEL_OPTIONS = {"hidden": 512, "data": 4}


def get_builder(plan):
    routed = build_job(freeze_plan(plan)).routed
    assert routed is not None
    return routed.builder


def link_bandwidth(result):
    (bandwidth,) = set(result.job.routed.builder.router.bandwidth.tolist())
    return bandwidth


def ring_transfer_time(result, bandwidth):
    """Return 2 (n - 1) / n · S / b for the data-parallel all-reduce."""
    dp_size = result.job.plan.parallelism.data
    (row,) = [row for row in result.ledger if row.axis == "data"]
    return 2 * (dp_size - 1) / dp_size * row.bytes / bandwidth


# -- the order of a ring ---------------------------------------------------------------


def test_a_ring_order_that_skips_hosts_puts_two_sends_on_every_link():
    """On a ring of five hosts, 0-2-4-1-3 takes two links per hop in one direction."""
    options = {"hidden": 512, "data": 5}
    best = simulate(make_networked_plan("ring", **options))
    worst = simulate(make_networked_plan("ring", **options, order=[0, 2, 4, 1, 3]))
    (order,) = worst.job.routed.builder.ring_planner.orders.values()
    assert order.load == pytest.approx(2 * order.initial_load, rel=RTOL)
    expected = best.step_time_s + ring_transfer_time(best, link_bandwidth(best))
    assert worst.step_time_s == pytest.approx(expected, rel=RTOL)
    assert "ring order of nodes: 0-2-4-1-3" in explained_report(worst)


@pytest.mark.parametrize("topology", ["mesh", "torus", "wheel", "hypercube"])
def test_auto_ring_order_is_no_worse_than_rank_order(topology):
    network_keys = {"shape": [2, 4]} if topology in {"mesh", "torus"} else {}
    network_keys |= {"dimension": 3} if topology == "hypercube" else {}
    options = {"hidden": 512, "data": 8, "network": network_keys}
    rank_order = simulate(
        make_networked_plan(topology, **options, order="rank"), engine="analytical"
    )
    auto_order = simulate(make_networked_plan(topology, **options), engine="analytical")
    assert auto_order.step_time_s <= rank_order.step_time_s * (1 + RTOL)
    (order,) = auto_order.job.routed.builder.ring_planner.orders.values()
    assert order.load <= order.initial_load
    assert not rank_order.job.routed.builder.ring_planner.orders


def test_report_states_how_much_the_best_ring_order_reduces_link_load():
    network_keys = {"probability": 0.3, "seed": 1}
    result = simulate(make_networked_plan("random", data=10, hidden=512, network=network_keys))
    (order,) = result.job.routed.builder.ring_planner.orders.values()
    assert order.initial_load == pytest.approx(3 * order.load, rel=RTOL)
    order_text = "-".join(map(str, order.hosts))
    gain = "rank order would put 3x the load on the busiest link"
    assert f"ring order of nodes: {order_text}; {gain}" in explained_report(result)


def test_explicit_node_order_applies_to_every_group():
    """With two devices per node, both DP groups visit the nodes in the same order."""
    options = {"tensor": 2, "data": 3, "per_node": 2, "order": [2, 0, 1]}
    builder = get_builder(make_networked_plan("ring", **options))
    assert builder.ring_planner.order_groups([(0, 2, 4)]) == [(4, 0, 2)]
    assert builder.ring_planner.order_groups([(1, 3, 5)]) == [(5, 1, 3)]


def test_two_rank_ring_is_not_reordered():
    builder = get_builder(make_networked_plan("ring", data=2, pipeline=2))
    assert builder.ring_planner.order_groups([(0, 1)]) == [(0, 1)]


# -- the algorithm ---------------------------------------------------------------------


ALGORITHMS = [name for pattern, name in COLLECTIVE_ALGORITHMS if pattern == "all-reduce"]
PIPELINED_ALGORITHMS = {"double-binary-tree", "in-network"}  # their chunk size depends on the links


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("dp", [2, 3, 6])
def test_step_time_on_a_star_matches_a_non_blocking_network_for_each_algorithm(algorithm, dp):
    options = {"data": dp, "hidden": 512, "algorithm": algorithm}
    with disable_nccl_model():
        star, switch = (
            simulate(make_networked_plan(topology, **options), engine="analytical")
            for topology in ("star", "switch")
        )
    used_collectives = star.job.routed.builder.traffic_by_collective
    assert {collective.algorithm for collective in used_collectives} == {algorithm}
    tolerance = 0.03 if algorithm in PIPELINED_ALGORITHMS else RTOL
    assert star.step_time_s == pytest.approx(switch.step_time_s, rel=tolerance)


def test_in_network_reduction_without_switches_is_infeasible():
    with pytest.raises(Infeasible, match="in-network reduction needs switches"):
        simulate(make_networked_plan("full", **LARGE_MODEL_OPTIONS, algorithm="in-network"))


@pytest.mark.parametrize("topology", ["star", "ring", "full"])
@pytest.mark.parametrize("hidden", [64, 2048])
def test_auto_algorithm_is_no_slower_than_a_ring(topology, hidden):
    options = {"data": 8, "hidden": hidden}
    ring = simulate(make_networked_plan(topology, **options), engine="analytical")
    auto = make_networked_plan(topology, **options, algorithm="auto")
    auto_time = simulate(auto, engine="analytical").step_time_s
    assert auto_time <= ring.step_time_s * (1 + RTOL)


def test_only_the_dp_all_reduce_uses_the_plan_algorithm():
    """Other collectives use NCCL's defaults: rings, and a tree for the gradient norm."""
    options = {"tensor": 4, "data": 2, "sequence": True, "algorithm": "tree"}
    collectives = get_builder(make_networked_plan("star", **options)).traffic_by_collective
    assert {collective.op for collective in collectives} >= {"all-gather", "reduce-scatter"}
    for collective in collectives:
        is_dp_all_reduce = collective.axis == "data" and collective.op == "all-reduce"
        default = "double-binary-tree" if collective.axis == "model" else "ring"
        expected = "tree" if is_dp_all_reduce else default
        assert expected == collective.algorithm


# -- failed and degraded links ---------------------------------------------------------


def leaf_spine_plan(**network_keys):
    """Build two leaves of two hosts, with an uplink of b / 4 to each of two spines."""
    sizes = {"leaves": 2, "hosts_per_leaf": 2, "spines": 2, "oversubscription": 4}
    return make_networked_plan("leaf-spine", **LARGE_MODEL_OPTIONS, network=sizes | network_keys)


def test_losing_one_of_two_uplinks_doubles_the_transfer_time():
    """The ring's send between leaves gets b / 2 over both spines, b / 4 over one.

    That adds 2 (n - 1) / n · S · (4 / b - 2 / b).
    """
    healthy = simulate(leaf_spine_plan())
    broken = simulate(leaf_spine_plan(failed=[["switch 0", "switch 2"]]))
    bandwidth = float(healthy.job.routed.builder.router.bandwidth.max())
    extra_time = ring_transfer_time(healthy, bandwidth / 4) - ring_transfer_time(
        healthy, bandwidth / 2
    )
    assert broken.step_time_s == pytest.approx(healthy.step_time_s + extra_time, rel=RTOL)
    assert text_report(broken)


def test_detour_around_a_failed_link_adds_only_latency():
    """0 → 1 goes 0 → 3 → 2 → 1 over the idle direction of full-duplex links.

    A block takes that hop, with its two more links, once in each of the two passes.
    """
    hop_latency = {"hop_latency": "50 us"}
    healthy = simulate(
        make_networked_plan("ring", **LARGE_MODEL_OPTIONS, order="rank", network=hop_latency)
    )
    with_failure = hop_latency | {"failed": [["host 0", "host 1"]]}
    broken = simulate(
        make_networked_plan("ring", **LARGE_MODEL_OPTIONS, order="rank", network=with_failure)
    )
    extra = 2 * 2 * healthy.job.plan.cluster.network.hop_latency
    expected = healthy.step_time_s + extra
    assert broken.step_time_s == pytest.approx(expected, rel=RTOL)


PARTITIONING_FAILURES = [["host 0", "host 1"], ["host 2", "host 3"]]


def test_partitioned_network_error_names_the_disconnected_hosts():
    with pytest.raises(Infeasible, match=r"partitioned by 2 failed links.*host 0.*host 1"):
        simulate(
            make_networked_plan(
                "ring", **LARGE_MODEL_OPTIONS, network={"failed": PARTITIONING_FAILURES}
            )
        )


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_cli_exits_with_3_on_a_partitioned_network(tmp_path, capsys, engine):
    path = tmp_path / "plan.toml"
    plan = make_networked_plan(
        "ring", **LARGE_MODEL_OPTIONS, network={"failed": PARTITIONING_FAILURES}
    )
    path.write_text(plan.dump(), encoding="utf-8")
    with pytest.raises(SystemExit) as exit_info:
        main([str(path), "--engine", engine])
    assert exit_info.value.code == 3
    error = capsys.readouterr().err
    assert "cannot reach" in error
    assert "host 1" in error
    assert "Traceback" not in error


def test_link_at_half_rate_halves_the_ring_bandwidth():
    """Every round waits for that link: 2 (n - 1) / n · S · (2 / b - 1 / b) more."""
    network_keys = {"degraded": [{"link": ["host 0", "host 1"], "factor": 0.5}]}
    healthy = simulate(make_networked_plan("ring", **LARGE_MODEL_OPTIONS, order="rank"))
    degraded = simulate(
        make_networked_plan("ring", **LARGE_MODEL_OPTIONS, order="rank", network=network_keys)
    )
    expected = healthy.step_time_s + ring_transfer_time(healthy, link_bandwidth(healthy))
    assert degraded.step_time_s == pytest.approx(expected, rel=RTOL)


# -- parameter servers -----------------------------------------------------------------


@pytest.mark.parametrize("num_workers", [1, 2, 5, 16])
def test_a_push_to_one_server_is_limited_by_its_port(num_workers):
    """n workers of S each need n S / b into one server, and S / b into n servers."""
    size, bandwidth = 8e6, 1e9
    num_hosts = 2 * num_workers
    star = RoutedNetwork(
        network=build_topology("star", hosts=num_hosts, bandwidth=bandwidth, latency=0.0)
    )
    central = COLLECTIVE_ALGORITHMS["push", "central"].build_rounds(
        num_workers, size, CollectiveOptions()
    )
    sharded = COLLECTIVE_ALGORITHMS["push", "sharded"].build_rounds(
        num_workers, size, CollectiveOptions()
    )
    central_push = Traffic.from_rounds(star, [range(num_workers + 1)], central, latency=0.0)
    sharded_push = Traffic.from_rounds(star, [range(num_hosts)], sharded, latency=0.0)
    assert central_push.isolated_time() == pytest.approx(num_workers * size / bandwidth, rel=RTOL)
    assert sharded_push.isolated_time() == pytest.approx(size / bandwidth, rel=RTOL)


def test_json_lists_the_ring_order_and_each_collectives_algorithm():
    data = simulate(make_networked_plan("ring", **LARGE_MODEL_OPTIONS)).to_json()
    assert data["network"]["ring_orders"] == [[0, 1, 2, 3]]
    (message,) = data["messages"]
    assert (message["op"], message["axis"], message["ranks"]) == ("all-reduce", "data", 4)
    assert (message["algorithm"], message["protocol"]) == ("ring", "simple")
    json.dumps(data, allow_nan=False)
