"""The traffic of a sweep counts the bytes between nodes, as hand formulas do."""

from random import Random

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.prediction.intervals.step_time_bound import find_link_bytes
from rehearsal.simulator.prediction.step.nic_contention import count_busiest_port_bytes
from rehearsal.simulator.prediction.sweeping.exchange_measurement import measure_exchange

PLAN = Plan(
    model={"name": "llama3.2-1b", "sequence_length": 1024, "tied_embeddings": False},
    batch={"global": 16, "micro": 1},
    cluster={"device": "h100", "nodes": 4, "gpus_per_node": 4},
)
WEIGHTS = 2 * PLAN.build_model().parameters  # bf16
GRADIENTS = 2 * WEIGHTS  # fp32
GATHERED = 2 * WEIGHTS - 2 * 128_256 * 2048  # in both passes, but the LM head only once
ACTIVATIONS = 16 * 1024 * 2048 * 2  # of the global batch at one boundary between layers
SMALL = Plan(
    model={"family": "gpt", "layers": 4, "hidden": 256, "heads": 8}
    | {"sequence_length": 256, "vocabulary": 512},
    batch={"global": 32, "micro": 1},
    parallelism={"zero": 0},
    cluster={"device": "a100", "nodes": 4, "gpus_per_node": 2, "network": {"link": "ethernet-10"}},
)
LAYOUTS = [
    {},
    {"pipeline": 4},
    {"tensor": 4},
    {"zero": 3, "shard": 4},
    {"scheme": "parameter-server"},
    {"scheme": "parameter-server", "servers": 1, "dedicated_servers": True},
]
NETWORKS = [
    {},
    {"topology": "ring"},
    {"cluster.sites": {"count": 2, "bandwidth": "1 Gbit/s", "latency": "1 ms"}},
]
NOISES = [
    {"jitter": 0.05},
    {"stragglers": [{"nodes": [1], "slowdown": 2}]},
    {"cluster.pauses": {"every": "10 s", "lasts": "0.1 s"}},
    {"cluster.groups": [{"device": "a100", "nodes": 2}, {"device": "h100", "nodes": 2}]},
]


def swap_all_in_a_node_and_an_eighth_beyond(w):
    for _ in w.rounds():
        yield w.step()
        w.send(w.params, w.rank ^ 1)
        w.send(w.params.split(8)[0], w.rank ^ 2)
        yield [w.recv(w.rank ^ 1), w.recv(w.rank ^ 2)]


def list_byte_counts(plan, seed):
    """Return every count of a step's bytes that a sweep or the JSON of a prediction shows."""
    result = simulate(plan, seed=seed)
    exchange = measure_exchange(result)
    shown = result.to_json()
    return [
        exchange.bytes_per_step,
        exchange.inter_node_bytes_per_step,
        exchange.link_bytes,
        shown.get("sites", {}).get("cross_site_bytes"),
        sum(row["bytes"] for row in shown["ledger"]),
        sum(row["bytes"] * row["count"] for row in shown["messages"]),
    ]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 2 * 15 / 16 * GRADIENTS),
        ({"nodes": 1}, 0),
        ({"tensor": 4}, 2 * 3 / 4 * GRADIENTS),  # four rings of a quarter each, and no TP
        ({"zero": 3}, 15 / 16 * (GATHERED + GRADIENTS)),
        ({"zero": 3, "shard": 4}, 2 * 3 / 4 * GRADIENTS),
        ({"pipeline": 16}, 3 * 2 * ACTIVATIONS / 4),  # three of 15 boundaries, both ways
        ({"scheme": "parameter-server"}, 3 / 4 * (WEIGHTS + GRADIENTS)),  # a node pushes its sum
        ({"scheme": "local-sgd", "period": 8}, 2 * 15 / 16 * WEIGHTS / 8),
        ({"scheme": "gossip"}, 2 * WEIGHTS),  # two edges of the ring leave each node
        ({"scheme": "downpour"}, 4 * 3 / 4 * (WEIGHTS + GRADIENTS)),
        (
            {"scheme": "downpour", "servers": 2, "dedicated_servers": True},
            4 * (WEIGHTS + GRADIENTS),
        ),
        ({"scheme": "diloco", "period": 4, "workers": 2}, 2 * 7 / 8 * GRADIENTS + WEIGHTS / 8),
    ],
)
def test_bytes_between_nodes_follow_a_hand_formula(changes, expected):
    exchange = measure_exchange(simulate(PLAN.replace(changes)))
    assert exchange.inter_node_bytes_per_step == pytest.approx(expected, rel=0.02)


def test_all_to_all_agrees_with_the_load_on_the_ports():
    moe = PLAN.replace(model="qwen3-30b-a3b", num_layers=2, expert=16, zero=1)
    result = simulate(moe)
    sent = measure_exchange(result).inter_node_bytes_per_step
    assert sent == pytest.approx(count_busiest_port_bytes(result.job), rel=0.02)


def test_sweep_shows_hsdp_below_zero_3_and_keeps_the_bytes_per_gpu():
    result = scale(PLAN.replace(zero=3), {"shard": [4, 16]}, show="traffic")
    hybrid, full = result.rows
    assert "efficiency_baseline" in hybrid
    assert hybrid["inter_node_bytes_per_step"] < full["inter_node_bytes_per_step"]
    assert full["bytes_per_step"] == pytest.approx(15 / 16 * (GATHERED + GRADIENTS), rel=0.02)
    assert "best: a shard group of 4" in result.answer


def test_jitter_leaves_all_reduce_with_the_bytes_of_downpour():
    plan = Plan(
        model="alexnet",
        batch={"global": 1024, "micro": 128},
        training={"precision": "fp32", "optimizer": "momentum"},
        cluster={"device": "k40", "nodes": 8, "gpus_per_node": 1, "jitter": 0.05},
        link="infiniband-fdr",
    )
    sweep = scale(plan, {"scheme": ["all-reduce", "downpour"]})
    assert sweep.text().count(" 428 MB ") == 2
    sent = [row["inter_node_bytes_per_step"] for row in sweep.rows]
    assert sent == pytest.approx([2 * 7 / 8 * 4 * plan.build_model().parameters] * 2, rel=1e-3)


@pytest.mark.parametrize("seed", range(12))
def test_noise_changes_no_byte_of_a_synchronous_scheme(seed):
    random = Random(seed)
    plan = SMALL.replace(LAYOUTS[seed % len(LAYOUTS)] | random.choice(NETWORKS))
    noisy = plan.replace(NOISES[seed % len(NOISES)] | random.choice(NOISES))
    assert list_byte_counts(noisy, seed) == pytest.approx(list_byte_counts(plan, seed))


def test_noise_changes_no_byte_between_nvlink_domains():
    plan = SMALL.replace(cluster={"device": "gb200", "nodes": 36, "gpus_per_node": 4}, global_=144)
    noisy = plan.replace(jitter=0.05)
    assert list_byte_counts(noisy, 0) == pytest.approx(list_byte_counts(plan, 0))


@pytest.mark.parametrize(
    "changes",
    [
        {"scheme": "parameter-server", "tensor": 4},
        {"scheme": "downpour", "servers": 1},  # the workers beside the server step more often
        {"scheme": "backup-workers", "backups": 1, "workers": 2},  # discarded steps send too
        {"scheme": "gossip", "exchange": "ad-psgd", "neighbors": "exponential"},
        {"scheme": "gossip", "exchange": "sgp", "neighbors": "wheel"},
        {"scheme": "elastic-averaging", "centre": "neighbors", "neighbors": "exponential"},
        {"scheme": swap_all_in_a_node_and_an_eighth_beyond},
    ],
    ids=lambda changes: getattr(changes["scheme"], "__name__", changes["scheme"]),
)
def test_bytes_between_nodes_are_those_that_enter_the_switch_of_a_star(changes):
    result = simulate(SMALL.replace(changes | NOISES[1], topology="star", algorithm="ring"))
    network, loads = find_link_bytes(result)
    sent = loads[: network.num_links][network.source < network.num_hosts].sum()
    assert measure_exchange(result).inter_node_bytes_per_step == pytest.approx(sent / 4, rel=1e-3)
