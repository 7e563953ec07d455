"""Shortcuts on topology graphs agree with the message-by-message simulation."""

from dataclasses import replace

import numpy as np
import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.cost_models.collectives.options import DEFAULTS
from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.mapping import detail, rings, routing
from rehearsal.simulator.engines.network import FluidNetwork, Traffic
from rehearsal.simulator.engines.network.alone import Alone, time_alone
from rehearsal.simulator.engines.network.phases import staggered_time
from rehearsal.simulator.prediction.results.links import link_bytes
from rehearsal.topologies.graphs import build
from rehearsal.topologies.graphs.wiring import Wiring
from tests.oracles.contended import errors

LINK = {"bandwidth": 1e10, "latency": 1e-6}


@pytest.mark.parametrize("seed", [0, 3, 7, 9, 12, 16, 19, 23, 30, 38, 45, 52, 60, 63])
def test_flows_are_within_one_percent_of_their_messages_or_named(seed):
    found = errors(seed)
    assert abs(found.default) < (0.03 if found.is_named else 0.01)
    assert abs(found.one_flow) < 0.03
    assert abs(found.merged) < 0.03


def all_to_all(wiring, group, **options):
    rounds = TABLE["all-to-all", "pairwise"].rounds(len(group), 1e7, DEFAULTS)
    return Traffic.place(wiring, [group], rounds, latency=2e-6, **options)


def on_the_whole_network(traffic, *, expanded):
    clock = Clock()
    network = FluidNetwork(clock, traffic.bandwidth)
    traffic.run(network, expanded=expanded)
    clock.run()
    return clock.now, network.carried()


@pytest.mark.parametrize("spread", ["split", "hashed"])
@pytest.mark.parametrize("slow", [{}, {36: 0.2}, {41: 0.1}])
def test_one_bundled_flow_takes_as_long_as_all_messages_on_all_links(spread, slow):
    network = build("fat-tree", k=4, **LINK).degraded(slow)
    wiring, group = Wiring(network=network, spread=spread), range(1, 12)
    time, carried = on_the_whole_network(all_to_all(wiring, group), expanded=True)
    whole = all_to_all(wiring, group, bundled=True).as_one_flow
    assert (whole.form, whole.num_events) == ("whole", 1)
    assert on_the_whole_network(whole, expanded=False)[0] == pytest.approx(time)
    np.testing.assert_allclose(whole.bytes_on_links(), carried, rtol=1e-9)


def test_equal_collectives_on_equal_parts_of_a_network_are_simulated_once():
    network = build("fat-tree", k=6, **LINK)
    slow = network.links_between(18, network.num_hosts + 6)[0]
    wiring = Wiring(network=network.degraded({slow: 0.5}))
    time_alone.cache_clear()
    pods = [range(first, first + 9) for first in (0, 9, 18)]
    first, second, slowed = (all_to_all(wiring, pod).isolated_time() for pod in pods)
    assert first == second < slowed
    assert time_alone.cache_info().misses == 2
    late = replace(all_to_all(wiring, pods[0]), start=1.0)
    assert late.isolated_time() == pytest.approx(first + 1.0)


def moe(**changes):
    network = {"topology": "leaf-spine", "leaves": 4, "spines": 2} | changes
    return Plan.model_validate(
        {
            "model": {"name": "qwen3-30b-a3b"},
            "batch": {"global": 256, "micro": 1},
            "parallelism": {"pipeline": 2, "expert": 32, "zero": 1},
            "cluster": {
                "device": "h100",
                "nodes": 8,
                "devices_per_node": 8,
                "network": {"link": "infiniband-hdr", "adapters_per_node": 8} | network,
            },
        }
    )


def test_a_step_of_many_messages_names_its_shortcut_and_shows_every_bottleneck():
    healthy = simulate(moe())
    (note,) = healthy.to_json()["network"]["approximate"]
    assert "shares links as one flow" in note
    for network in (
        {"oversubscription": 4},
        {"multipath": "hashed", "spines": 4},
        {"degraded": [{"link": ["switch 0", "switch 5"], "factor": 0.25}]},
    ):
        assert simulate(moe(**network)).step_time_s > 1.1 * healthy.step_time_s
    # Each expert group spans two leaves; losing one of two uplinks equals 2:1.
    failed = simulate(moe(failed=[["switch 0", "switch 5"], ["switch 2", "switch 5"]]))
    halved = simulate(moe(oversubscription=2))
    assert failed.step_time_s == pytest.approx(halved.step_time_s, rel=1e-3)
    assert failed.step_time_s > healthy.step_time_s


def test_a_step_of_few_messages_keeps_its_rounds(monkeypatch):
    plan = moe().replace({"parallelism.expert": 16, "batch.global": 32})
    monkeypatch.setattr(detail, "MAX_EVENTS", 10**9)
    forms = {each.form for each in simulate(plan).routed.traffic.values()}
    assert "whole" not in forms


@pytest.mark.parametrize(
    "changes",
    [
        {"parallelism.tensor": 2, "parallelism.expert": 16},  # waits for its CPU
        {"parallelism.context": 16, "parallelism.expert": 1},  # sends beside kernels
        {"parallelism.recompute": "full", "parallelism.overlap_sends": True},
    ],
)
def test_merged_layers_keep_the_step_time_and_every_sum(monkeypatch, changes):
    plan = moe(oversubscription=2).replace({"model.layers": 12} | changes)
    monkeypatch.setattr(detail, "MAX_EVENTS", 0)
    monkeypatch.setattr(detail, "MAX_CALLS", 10**9)
    apart = simulate(plan)
    expected, ops = apart.to_json(), len(apart.routed.workload.ops)
    monkeypatch.setattr(detail, "MAX_CALLS", 0)
    merged = simulate(plan)
    found = merged.to_json()
    assert len(merged.routed.workload.ops) < ops / 2
    assert "equal layers" in found["network"]["approximate"][0]
    assert merged.step_time_s == pytest.approx(apart.step_time_s, rel=5e-3)
    assert link_bytes(merged) == pytest.approx(link_bytes(apart))
    assert merged.ledger == apart.ledger
    for name in ("count", "alone_s"):
        sums = [sum(row[name] for row in each["messages"]) for each in (found, expected)]
        assert sums[0] == pytest.approx(sums[1])


def test_expanding_merges_no_layers(monkeypatch):
    monkeypatch.setattr(detail, "MAX_CALLS", 0)
    plan = moe().replace({"model.layers": 4, "batch.global": 32})
    assert simulate(plan).routed.merged
    assert not simulate(plan, is_expanded=True).routed.merged


def test_experts_within_nodes_need_no_ops_of_their_own():
    routed = simulate(moe().replace({"parallelism.expert": 8})).routed
    assert "expert" not in {sent.message.axis for sent in routed.sent.values()}


@pytest.mark.parametrize("spread", ["split", "hashed"])
def test_bounds_that_agree_give_the_time_of_staggered_messages(spread):
    wiring = Wiring(network=build("fat-tree", k=4, **LINK), spread=spread)
    width, closed = wiring.bandwidth, 0
    for seed in range(60):
        sender, receiver = np.random.default_rng(seed).integers(0, 16, (2, 12))
        sends = Round(sender, receiver, np.full(12, 1e4 * (1 + seed % 5)), 1)
        traffic = Traffic.place(wiring, [range(16)], [sends], latency=1e-6)
        expected = time_alone(Alone.of(traffic.rounds[:], width, traffic.delay, np.inf))
        assert traffic.isolated_time() == pytest.approx(expected, rel=1e-9)
        closed += staggered_time(traffic.rounds[0], width, np.inf) is not None
    assert 10 < closed < 60


@pytest.mark.parametrize(
    "network", [{}, {"topology": "rail-optimized", "groups": 4}, {"multipath": "hashed"}], ids=str
)
def test_many_rings_of_one_shape_lose_nothing_by_sharing_a_search(monkeypatch, network):
    tables = moe().model_dump(by_alias=True, exclude_unset=True)
    tables["cluster"]["nodes"] = 16
    tables["cluster"]["network"] |= network
    if "groups" in network:
        del tables["cluster"]["network"]["leaves"]
    tables["model"] = {"name": "llama3-8b", "layers": 2}
    tables["parallelism"] = {"zero": 3, "shard": 16}
    plan = Plan.model_validate(tables)
    shared = simulate(plan)
    orders = shared.to_json()["network"]["ring_orders"]
    assert sum(len(order) == 16 for order in orders) == 8
    monkeypatch.setattr(rings, "_MOST_BEHIND_SWITCHES", 100)
    routing._known.cache_clear()
    assert shared.step_time_s < 1.01 * simulate(plan).step_time_s
