"""Each loss kernel holds as many copies of the logits as its source does."""

import pytest

from rehearsal import Plan, simulate

TOKENS, VOCABULARY = 4 * 8192, 262144
PLAN = {
    "model": {"name": "llama3-8b", "layers": 6, "sequence_length": 8192}
    | {"vocabulary": VOCABULARY, "fused_loss": True},
    "batch": {"global": 256, "micro": 4},
    "parallelism": {"zero": 1, "recompute": "none"},
    "training": {"library": "megatron-lm"},
    "cluster": {"device": "h100", "gpus_per_node": 8},
}


def test_a_large_vocabulary_fits_with_a_loss_that_overwrites_the_logits():
    assert simulate(PLAN).status == "completed"
    assert simulate(Plan.from_mapping(PLAN, {"model.fused_loss": False})).fits == "no"


@pytest.mark.parametrize(
    ("changes", "bytes_per_logit"),
    [
        ({}, 2),
        ({"parallelism.tensor": 2}, 2 / 2),
        ({"model.kernels": "huggingface"}, 2),
        ({"model.kernels": "compiled"}, 2 + 2),
        ({"model.fused_loss": False}, 4 + 2),
        ({"model.loss_chunks": 2}, (2 + 2) / 2),
    ],
    ids=str,
)
def test_bytes_per_logit_at_the_peak(changes, bytes_per_logit):
    plan = Plan.from_mapping(PLAN, changes)
    small, large = (simulate(plan.replace(vocabulary=n * VOCABULARY)).memory for n in (1, 2))
    growth = large.activations + large.working - small.activations - small.working
    weight_gradient = 2 * 4096 * VOCABULARY / plan.parallelism.tensor
    assert growth - weight_gradient == pytest.approx(bytes_per_logit * TOKENS * VOCABULARY)


def test_transformer_engine_holds_one_placeholder_gradient_per_shape_during_the_loss():
    unfused = Plan.from_mapping(PLAN, {"training.fused_accumulation": False})
    block_weights = 4096 * (6144 + 4096 + 3 * 14336)
    assert simulate(PLAN).memory.working - simulate(unfused).memory.working == 2 * block_weights
