"""LoRA with tensor parallelism: frozen row-parallel biases are not trained."""

from rehearsal import Plan, simulate


def test_no_broadcast_of_a_frozen_layer_has_a_negative_size():
    sections = {
        "model": {"name": "gpt2-medium", "vocabulary": 51200, "lora_rank": 8},
        "batch": {"global": 2, "micro": 1},
        "parallelism": {"tensor": 2, "zero": 1},
        "training": {"framework": "torch"},
        "cluster": {"device": "a100-sxm4-80gb", "gpus_per_node": 4},
    }
    messages = simulate(Plan.from_mapping(sections)).to_json()["messages"]
    assert min(row["bytes"] for row in messages if row["op"] == "broadcast") > 0
