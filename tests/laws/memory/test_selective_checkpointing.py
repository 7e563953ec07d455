"""What selective activation checkpointing saves depends on the attention kernel and the modules."""

import pytest

from rehearsal import Plan, simulate

LLAMA = {"model.name": "llama3-8b", "sequence_length": 4096, "batch.global": 8, "micro": 1}
CLUSTER = {"device": "h100", "gpus_per_node": 8, "zero": 3}


@pytest.mark.parametrize(
    ("attention", "checkpointing", "least", "most"),
    [
        ("flash", {"recompute": "selective"}, 0.0, 0.005),
        ("materialized", {"recompute": "selective"}, 0.55, 0.65),
        ("flash", {"recompute_modules": ["layernorm"]}, 0.05, 0.15),
        ("flash", {"recompute_modules": ["mlp"]}, 0.45, 0.55),
        ("flash", {"recompute": "operators"}, 0.45, 0.55),
    ],
    ids=["flash-attention", "stored-scores", "norms", "mlp", "per-op"],
)
def test_share_of_the_activations_that_is_saved(attention, checkpointing, least, most):
    plan = Plan(LLAMA | CLUSTER | {"attention": attention})
    without = simulate(plan.replace(recompute="none")).memory.activations
    remaining = simulate(plan.replace(checkpointing)).memory.activations
    assert least <= 1 - remaining / without <= most
