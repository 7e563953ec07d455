"""The traffic of a sweep counts the bytes between nodes, as hand formulas do."""

import pytest

from rehearsal import Plan, scale, simulate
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


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 2 * 15 / 16 * GRADIENTS),
        ({"nodes": 1}, 0),
        ({"tensor": 4}, 2 * 3 / 4 * GRADIENTS),  # four rings of a quarter each, and no TP
        ({"zero": 3}, 15 / 16 * (GATHERED + GRADIENTS)),
        ({"zero": 3, "shard": 4}, 2 * 3 / 4 * GRADIENTS),
        ({"pipeline": 16}, 3 * 2 * ACTIVATIONS / 4),  # three of 15 boundaries, both ways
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
