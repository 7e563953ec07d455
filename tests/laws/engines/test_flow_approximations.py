"""Modelling a collective as one network flow agrees with simulating each of its messages."""

from dataclasses import replace

import numpy as np
import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import DEFAULT_OPTIONS
from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic
from rehearsal.simulator.engines.network.collective_phases import build_bandwidth_bound_phase
from rehearsal.simulator.engines.network.traffic import (
    IsolatedRounds,
    share_links_evenly,
    simulate_isolated,
)
from rehearsal.simulator.engines.routing import ring_planning, workload_routing
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.oracles.contended_plans import (
    contended_plan,
    irregular_plan,
    measure_approximation_errors,
)

LINK = {"bandwidth": 1e10, "latency": 1e-6}


@pytest.mark.parametrize("seed", [0, 3, 7, 9, 12, 16, 19, 23, 30, 38, 45, 52, 60, 63])
def test_flow_approximation_error_is_below_1_percent_or_3_percent_if_flagged(seed):
    relative_errors = measure_approximation_errors(contended_plan(seed))
    assert abs(relative_errors.default) < (0.03 if relative_errors.is_reported else 0.01)
    assert abs(relative_errors.one_flow) < 0.03
    assert abs(relative_errors.merged) < 0.03


# Seeds 11, 13, 25 and 26 are 1 to 14 % off if every wide round is one flow under contention.
@pytest.mark.parametrize("seed", [2, 8, 10, 11, 13, 20, 23, 24, 25, 26, 28, 33, 36])
def test_wide_rounds_on_irregular_graphs_are_within_1_percent_of_their_messages(seed):
    plan = irregular_plan(seed)
    expanded = simulate(plan, is_expanded=True)
    result = simulate(plan)
    assert result.step_time_s == pytest.approx(expanded.step_time_s, rel=0.01)
    assert result.link_bytes == pytest.approx(expanded.link_bytes)


@pytest.mark.parametrize(
    ("synchronization", "pipeline", "needs_messages"),
    [
        ({"scheme": "parameter-server"}, 1, False),  # pushes and pulls load the links alike
        ({"algorithm": "double-binary-tree"}, 1, False),  # the calls wait on one stream
        ({"scheme": "parameter-server", "servers": 3}, 1, True),
        ({"scheme": "parameter-server"}, 2, True),
    ],
)
def test_a_step_simulates_messages_only_where_unlike_collectives_contend(
    monkeypatch, synchronization, pipeline, needs_messages
):
    sections = irregular_plan(2).model_dump(by_alias=True, exclude_unset=True)
    sections["cluster"] |= {"nodes": 6, "gpus_per_node": 1, "background": []}
    sections["cluster"]["network"] |= {
        "topology": "wheel",
        "placement": "rank",
        "hop_latency": "0 s",
    }
    sections |= {"synchronization": synchronization, "parallelism": {"pipeline": pipeline}}
    plan = Plan.model_validate(sections | {"batch": {"global": 6, "micro": 1}})
    expected, forms, bind = simulate(plan, is_expanded=True).step_time_s, set(), Traffic.bind

    def record_form(traffic, network):
        forms.add(traffic.form)
        return bind(traffic, network)

    monkeypatch.setattr(Traffic, "bind", record_form)
    assert simulate(plan).step_time_s == pytest.approx(expected, rel=1e-3)
    assert ("expanded" in forms) == needs_messages


def route_on_random_graph(algorithm, num_ranks, size, seed, hop_latency=0.0):
    network = build_topology(
        "random", hosts=num_ranks, probability=0.25, seed=seed, bandwidth=1e10, latency=hop_latency
    )
    options = replace(DEFAULT_OPTIONS, grain=1e5)
    rounds = COLLECTIVE_ALGORITHMS["all-reduce", algorithm].build_rounds(num_ranks, size, options)
    router = RoutedNetwork(network=network)
    return Traffic.from_rounds(router, [range(num_ranks)], rounds, latency=1e-6)


def simulate_messages(traffic):
    return simulate_isolated(IsolatedRounds.from_rounds(traffic.rounds[:], traffic.bandwidth))


@pytest.mark.parametrize("seed", range(6))
def test_a_bandwidth_bound_round_takes_the_time_of_its_busiest_link(seed):
    bound = route_on_random_graph("sharded-servers", 12, 2e7, seed, hop_latency=1e-6)
    assert len(bound.rounds) == 1  # the pull sends the messages of the push
    phase = build_bandwidth_bound_phase(bound.rounds[0], bound.bandwidth)
    assert bound.isolated_time() == phase.time()
    assert phase.time() <= simulate_messages(bound) <= 1.01 * phase.time()
    small = route_on_random_graph("sharded-servers", 12, 2e4, seed, hop_latency=1e-6)
    assert build_bandwidth_bound_phase(small.rounds[0], small.bandwidth) is None
    assert small.isolated_time() == pytest.approx(simulate_messages(small), rel=1e-9)


@pytest.mark.parametrize("size", [2e4, 1e5, 1e8])
def test_overlapping_rings_become_flows_only_if_that_keeps_their_time(size):
    rings = [route_on_random_graph("ring", 12, each, seed=1) for each in (size, 0.7 * size)]

    def overlap(first, second):
        network = FluidNetwork(clock := Clock(), first.bandwidth)
        first.run(network)
        clock.call(first.isolated_time() / 7, second.run, network)
        clock.run()
        return clock.now

    error = overlap(*(ring.as_one_flow for ring in rings)) / overlap(*rings) - 1
    assert share_links_evenly(rings) == (abs(error) < 0.01) == (size == 1e8)


def test_wide_repetitions_get_barriers_only_while_their_busiest_link_stays_busy():
    large, small = (route_on_random_graph("torus-2d", 64, size, 0) for size in (1e8, 1e5))
    assert (large.form, large.is_exact, small.form) == ("rounds", False, "expanded")
    assert large.isolated_time() == pytest.approx(simulate_messages(large), rel=0.04)


def all_to_all(routed_network, group, **options):
    rounds = COLLECTIVE_ALGORITHMS["all-to-all", "pairwise"].build_rounds(
        len(group), 1e7, DEFAULT_OPTIONS
    )
    return Traffic.from_rounds(routed_network, [group], rounds, latency=2e-6, **options)


def simulate_on_all_links(traffic, *, expanded):
    clock = Clock()
    network = FluidNetwork(clock, traffic.bandwidth)
    traffic.run(network, expanded=expanded)
    clock.run()
    return clock.now, network.bytes_carried()


@pytest.mark.parametrize("multipath", ["split", "hashed"])
@pytest.mark.parametrize("degraded_links", [{}, {36: 0.2}, {41: 0.1}])
def test_all_to_all_as_one_flow_has_the_time_and_link_bytes_of_separate_messages(
    multipath, degraded_links
):
    network = build_topology("fat-tree", k=4, **LINK).with_degraded_links(degraded_links)
    routed_network, group = RoutedNetwork(network=network, spread=multipath), range(1, 12)
    time, bytes_per_link = simulate_on_all_links(all_to_all(routed_network, group), expanded=True)
    single_flow = all_to_all(routed_network, group, bundled=True).as_one_flow
    assert (single_flow.form, single_flow.num_events) == ("whole", 1)
    assert simulate_on_all_links(single_flow, expanded=False)[0] == pytest.approx(time)
    np.testing.assert_allclose(single_flow.bytes_on_links(), bytes_per_link, rtol=1e-9)


def test_identical_collectives_on_identical_pods_are_simulated_once():
    network = build_topology("fat-tree", k=6, **LINK)
    slow_link = network.links_between(18, network.num_hosts + 6)[0]
    routed_network = RoutedNetwork(network=network.with_degraded_links({slow_link: 0.5}))
    simulate_isolated.cache_clear()
    pods = [range(first_host, first_host + 9) for first_host in (0, 9, 18)]
    first_pod_time, second_pod_time, slowed_pod_time = (
        all_to_all(routed_network, pod).isolated_time() for pod in pods
    )
    assert first_pod_time == second_pod_time < slowed_pod_time
    assert simulate_isolated.cache_info().misses == 2
    delayed = replace(all_to_all(routed_network, pods[0]), base_latency=1.0)
    assert delayed.isolated_time() == pytest.approx(first_pod_time + 1.0)


def make_moe_plan(**changes):
    network = {"topology": "leaf-spine", "leaves": 4, "spines": 2} | changes
    return Plan.model_validate(
        {
            "model": {"name": "qwen3-30b-a3b"},
            "batch": {"global": 256, "micro": 1},
            "parallelism": {"pipeline": 2, "expert": 32, "zero": 1},
            "cluster": {
                "device": "h100",
                "nodes": 8,
                "gpus_per_node": 8,
                "network": {"link": "infiniband-hdr", "nics_per_node": 8} | network,
            },
        }
    )


def test_single_flow_approximation_is_reported_and_still_slows_on_weak_links():
    healthy = simulate(make_moe_plan())
    (note,) = healthy.to_json()["network"]["approximate"]
    assert "shares links as one flow" in note
    for network in (
        {"oversubscription": 4},
        {"multipath": "hashed", "spines": 16},
        {"degraded": [{"link": ["switch 0", f"switch {k}"], "factor": 0.25} for k in (4, 5)]},
    ):
        assert simulate(make_moe_plan(**network)).step_time_s > 1.1 * healthy.step_time_s
    # Each expert group spans two leaves; losing one of two uplinks equals 2:1.
    cables = [["switch 0", "switch 5"], ["switch 2", "switch 5"]]
    failed = simulate(make_moe_plan(failed=cables, placement="rank"))
    halved = simulate(make_moe_plan(oversubscription=2, placement="rank"))
    assert failed.step_time_s == pytest.approx(halved.step_time_s, rel=1e-3)
    assert failed.step_time_s > healthy.step_time_s


def test_collectives_are_not_reduced_to_one_flow_below_the_event_limit(monkeypatch):
    plan = make_moe_plan().replace({"parallelism.expert": 16, "batch.global": 32})
    monkeypatch.setattr(workload_routing, "MAX_EVENTS", 10**9)
    forms = {traffic.form for traffic in simulate(plan).routed.traffic.values()}
    assert "whole" not in forms


@pytest.mark.parametrize(
    "changes",
    [
        {"parallelism.tensor": 2, "parallelism.expert": 16},  # waits for its CPU
        {"parallelism.context": 16, "parallelism.expert": 1},  # sends beside kernels
        {"parallelism.recompute": "full", "parallelism.overlap_sends": True},
    ],
)
def test_merging_layers_keeps_the_step_time_and_communication_totals(monkeypatch, changes):
    plan = make_moe_plan(oversubscription=2).replace({"model.layers": 12} | changes)
    monkeypatch.setattr(workload_routing, "MAX_EVENTS", 0)
    monkeypatch.setattr(workload_routing, "MAX_CALLS", 10**9)
    unmerged = simulate(plan)
    expected, num_ops = unmerged.to_json(), len(unmerged.routed.workload.ops)
    monkeypatch.setattr(workload_routing, "MAX_CALLS", 0)
    merged = simulate(plan)
    actual = merged.to_json()
    assert len(merged.routed.workload.ops) < num_ops / 2
    assert "equal layers" in actual["network"]["approximate"][0]
    assert merged.step_time_s == pytest.approx(unmerged.step_time_s, rel=5e-3)
    assert merged.link_bytes == pytest.approx(unmerged.link_bytes)
    assert merged.ledger == unmerged.ledger
    for name in ("count", "alone_s"):
        totals = [sum(row[name] for row in report["messages"]) for report in (actual, expected)]
        assert totals[0] == pytest.approx(totals[1])


def test_simulating_every_message_disables_merging_of_identical_layers(monkeypatch):
    monkeypatch.setattr(workload_routing, "MAX_CALLS", 0)
    plan = make_moe_plan().replace({"model.layers": 4, "batch.global": 32})
    assert simulate(plan).routed.merged_passes
    assert not simulate(plan, is_expanded=True).routed.merged_passes


def test_intra_node_all_to_alls_are_not_routed():
    routed = simulate(make_moe_plan().replace({"parallelism.expert": 8})).routed
    assert "expert" not in {sent.message.axis for sent in routed.messages.values()}


@pytest.mark.parametrize("multipath", ["split", "hashed"])
def test_closed_form_for_staggered_messages_matches_simulation(multipath):
    routed_network = RoutedNetwork(
        network=build_topology("fat-tree", k=4, **LINK), spread=multipath
    )
    bandwidth, num_closed_form = routed_network.bandwidth, 0
    for seed in range(60):
        sender, receiver = np.random.default_rng(seed).integers(0, 16, (2, 12))
        sends = Round(sender, receiver, np.full(12, 1e4 * (1 + seed % 5)), 1)
        traffic = Traffic.from_rounds(routed_network, [range(16)], [sends], latency=1e-6)
        expected = simulate_isolated(IsolatedRounds.from_rounds(traffic.rounds[:], bandwidth))
        assert traffic.isolated_time() == pytest.approx(expected, rel=1e-9)
        num_closed_form += build_bandwidth_bound_phase(traffic.rounds[0], bandwidth) is not None
    assert 10 < num_closed_form < 60


@pytest.mark.parametrize(
    "network", [{}, {"topology": "rail-optimized", "groups": 4}, {"multipath": "hashed"}], ids=str
)
def test_sharing_one_ring_order_search_across_identical_rings_costs_under_1_percent(
    monkeypatch, network
):
    sections = make_moe_plan().model_dump(by_alias=True, exclude_unset=True)
    sections["cluster"]["nodes"] = 16
    sections["cluster"]["network"] |= network
    if "groups" in network:
        del sections["cluster"]["network"]["leaves"]
    sections["model"] = {"name": "llama3-8b", "layers": 2}
    sections["parallelism"] = {"zero": 3, "shard": 16}
    plan = Plan.model_validate(sections)
    shared = simulate(plan)
    orders = shared.to_json()["network"]["ring_orders"]
    assert sum(len(order) == 16 for order in orders) == 8
    monkeypatch.setattr(ring_planning, "_MAX_SEARCHES_SWITCHED", 100)
    assert shared.step_time_s < 1.01 * simulate(plan).step_time_s
