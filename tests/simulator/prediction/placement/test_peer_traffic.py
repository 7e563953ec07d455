"""Workers that send to each other are placed by the messages that they really send."""

import networkx as nx
import pytest

from rehearsal import Plan, load_example, simulate
from rehearsal.simulator.prediction.placement.peer_traffic import list_peer_traffic
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.workers.scheme_cycle import record_program
from tests.samples.scheme_functions import d_psgd, local_sgd

SMALL = Plan(
    model={"family": "mlp", "widths": [2048] * 3},
    batch={"global": 16, "micro": 1},
    cluster={"device": "a100", "nodes": 8, "gpus_per_node": 1, "network": {"link": "roce-10"}},
)
SHUFFLED_RING = nx.relabel_nodes(nx.cycle_graph(8), {1: 4, 4: 1, 2: 7, 7: 2})
SHUFFLED_RING = nx.compose(nx.empty_graph(8), SHUFFLED_RING)  # hosts in the order of their numbers


def swap_along_one_dimension(w):
    dimensions = (w.size - 1).bit_length()
    for index in w.rounds():
        yield w.step()
        peer = w.rank ^ (1 << (index % dimensions))
        w.send(w.params, peer)
        w.params = (w.params + (yield w.recv(peer))) / 2


def average_at_worker_5(w):
    others = [rank for rank in range(w.size) if rank != 5]
    for _ in w.rounds():
        yield w.step()
        if w.rank == 5:
            w.params = sum((yield [w.recv(rank) for rank in others]), w.params) / w.size
            yield [w.send(w.params, rank) for rank in others]
        else:
            yield w.send(w.params, 5)
            w.params = yield w.recv(5)


def swap_much_with_the_opposite_and_little_with_the_next(w):
    opposite = (w.rank + w.size // 2) % w.size
    for _ in w.rounds():
        yield w.step(2)
        w.send(w.params, opposite)
        w.send(w.params.split(16)[0], (w.rank + 1) % w.size)
        yield [w.recv(opposite), w.recv((w.rank - 1) % w.size)]


def pass_to_the_next_rank(w):
    for _ in w.rounds():
        yield w.step()
        w.send(w.params, (w.rank + 1) % w.size)
        w.params = yield w.recv((w.rank - 1) % w.size)


def compare_with_rank_order(plan):
    return simulate(plan).step_time_s / simulate(plan.replace(placement="rank")).step_time_s


def list_traffic(plan, *, has_fixed_graph=True):
    return list_peer_traffic(resolve_plan(plan), 8, has_fixed_graph=has_fixed_graph)


def test_swaps_along_the_dimensions_of_a_hypercube_stay_on_its_cables():
    plan = Plan(
        model=load_example("scaling-gpt-1.3b").model,
        batch={"global": 512, "micro": 4},
        cluster={"device": "a100", "nodes": 64, "gpus_per_node": 1},
        scheme=swap_along_one_dimension,
        link="roce-25",
        topology="hypercube",
    )
    result = simulate(plan)
    assert "placement" not in result.to_json()
    assert result.step_time_s == pytest.approx(2.03, rel=0.02)


def test_worker_that_serves_all_others_gets_the_hub_of_a_wheel():
    plan = SMALL.replace(scheme=average_at_worker_5, topology="wheel")
    assert simulate(plan).to_json()["placement"][5] == 0
    assert compare_with_rank_order(plan) < 0.6


@pytest.mark.parametrize(("gpus_per_node", "workers"), [(1, 8), (2, 16), (1, 4)])
def test_large_messages_decide_who_shares_a_leaf(gpus_per_node, workers):
    plan = SMALL.replace(
        scheme=swap_much_with_the_opposite_and_little_with_the_next,
        gpus_per_node=gpus_per_node,
        workers=workers,
        topology="leaf-spine",
        hosts_per_leaf=4,
        oversubscription=4,
    )
    hosts = simulate(plan).to_json()["placement"]
    assert [host // 4 for host in hosts[:4]] == [host // 4 for host in hosts[4:]]
    assert compare_with_rank_order(plan) < 0.9


def test_function_moves_nodes_only_if_it_names_its_peers_by_rank():
    plan = SMALL.replace(topology=SHUFFLED_RING)
    assert "placement" not in simulate(plan.replace(scheme=d_psgd)).to_json()
    by_rank = plan.replace(scheme=pass_to_the_next_rank)
    on_ring = simulate(by_rank.replace(topology="ring"))
    assert simulate(by_rank).step_time_s == pytest.approx(on_ring.step_time_s)


@pytest.mark.parametrize("scheme", [d_psgd, pass_to_the_next_rank])
def test_placement_shares_its_recording_with_the_prediction(scheme):
    record_program.cache_clear()
    simulate(SMALL.replace(scheme=scheme, topology=SHUFFLED_RING))
    assert record_program.cache_info().misses == 1


def test_sizes_are_copies_of_the_parameters_in_a_step():
    plan = SMALL.replace(scheme=swap_much_with_the_opposite_and_little_with_the_next)
    (phase,) = list_traffic(plan).phases
    assert (phase[0, 4], phase[0, 1]) == pytest.approx((1 / 2, 1 / 32))
    assert list_traffic(SMALL.replace(scheme=local_sgd, period=4)) == ([], 1 / 4, 0)
    assert list_traffic(SMALL.replace(scheme=d_psgd), has_fixed_graph=False) == ([], 0, 2)


@pytest.mark.parametrize(
    ("changes", "peers"),
    [
        ({"scheme": "gossip"}, [{1, 2, 4}]),
        ({"scheme": "gossip", "exchange": "sgp"}, [{1}, {2}, {4}]),
        ({"scheme": "elastic-averaging", "centre": "neighbors"}, [{1, 2, 4, 6, 7}]),
        ({"scheme": swap_along_one_dimension}, [{1}, {2}, {4}]),
    ],
    ids=["d-psgd", "sgp", "elastic-averaging", "function"],
)
def test_each_round_of_messages_is_a_phase(changes, peers):
    phases = list_traffic(SMALL.replace(changes, neighbors="exponential")).phases
    found = [{receiver for sender, receiver in phase if sender == 0} for phase in phases]
    assert sorted(found, key=min) == peers


@pytest.mark.parametrize(
    "changes",
    [
        {"topology": "hypercube", "nodes": 32, "workers": 16},
        {
            "topology": "ring",
            "nodes": 16,
            "workers": 8,
            "exchange": "ad-psgd",
            "neighbors": "wheel",
        },
    ],
    ids=str,
)
def test_gossip_of_multi_node_workers_does_not_lose_to_rank_order(changes):
    assert compare_with_rank_order(SMALL.replace(changes, scheme="gossip", global_=32)) < 1.01
