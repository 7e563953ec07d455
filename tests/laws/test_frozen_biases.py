"""LoRA with tensor parallelism: frozen row-parallel biases are not trained."""

from rehearsal import Plan, simulate


def test_no_broadcast_of_a_frozen_layer_has_a_negative_size():
    tables = {
        "model": {"name": "gpt2-medium", "vocabulary": 51200, "adapter_rank": 8},
        "batch": {"global": 2, "micro": 1},
        "parallelism": {"tensor": 2, "zero": 1},
        "training": {"framework": "torch"},
        "cluster": {"device": "a100-sxm4-80gb", "devices_per_node": 4},
    }
    rows = simulate(Plan.from_mapping(tables)).to_json()["messages"]
    assert min(row["bytes"] for row in rows if row["op"] == "broadcast") > 0
