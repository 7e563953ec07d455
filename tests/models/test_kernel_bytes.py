"""Whose kernels: fewer of them move fewer bytes, and compute the same."""

import pytest
from hypothesis import given
from hypothesis.strategies import integers, sampled_from

from rehearsal.models.catalogue import build
from rehearsal.models.samples import loss_kind
from rehearsal.models.work import Share

SHARE = Share(samples=1)


def moved(kernels):
    model = build("llama3-8b", {"kernels": kernels})
    return sum(
        work.size
        for layer in model.layers
        for operator in layer.operators
        for work in (*operator.forward(SHARE), *operator.backward_input(SHARE))
        if work.kind in {"memory", "loss"}
    )


def test_joined_kernels_move_less_than_those_of_single_operations():
    assert moved("engine") < moved("library") < moved("compiled") < moved("eager")


@pytest.mark.parametrize("kernels", ["engine", "compiled", "eager"])
def test_kernels_change_neither_parameters_nor_flop(kernels):
    plain, other = build("llama3-8b"), build("llama3-8b", {"kernels": kernels})
    assert plain.parameters == other.parameters
    assert plain.forward_flop() == other.forward_flop()
    assert plain.backward_flop() == other.backward_flop()


def test_a_fused_loss_keeps_the_gradient_in_place_of_the_logits():
    plain = build("llama3-8b", {"kernels": "eager", "fused_loss": True})
    (loss,) = (op for op in plain.layers[-1].operators if op.name == "cross entropy")
    assert loss.saved_bytes(SHARE) == 2 * 8192 * 128256


@given(metrics=integers(1, 4), samples=integers(1, 3), tensor=sampled_from([1, 2]))
def test_metrics_add_so_many_losses_forward_and_nothing_else(metrics, samples, tensor):
    """To fp32 6 bytes, logarithm of the softmax 12: 18 each for every logit."""
    share = Share(samples=samples, tensor=tensor)
    plain = build("gpt3-175b", {"fused_loss": True})
    other = build("gpt3-175b", {"fused_loss": True, "loss_metrics": metrics})
    (added,) = set(other.layers[-1].operators) - set(plain.layers[-1].operators)
    logits = samples * 2048 * 51200 / tensor
    (work,) = added.forward(share)
    assert work.size == 18 * metrics * logits
    assert work.launches == 6 * metrics
    assert added.backward_input(share) == added.backward_weight(share) == ()
    assert added.saved_bytes(share) == 0
    assert loss_kind(other) == "cross entropy"


@pytest.mark.parametrize(("kernels", "element"), [("eager", 2), ("eager", 4), ("huggingface", 4)])
def test_pytorch_scales_masks_and_normalises_scores_apart(kernels, element):
    """Three kernels forward, two backward, each of which reads and writes scores."""
    model = build("bert-large", {"kernels": kernels, "attention": "materialized"})
    (softmax,) = (op for op in model.layers[1].operators if op.name == "softmax")
    share = Share(samples=3, element=element)
    scores = element * 3 * 16 * 512 * 512
    (forward,), (backward,) = softmax.forward(share), softmax.backward_input(share)
    assert (forward.size, forward.launches) == (6 * scores, 3)
    assert (backward.size, backward.launches) == (5 * scores, 2)
    assert softmax.saved_bytes(share) == scores


def test_without_padding_pytorch_only_scales_and_normalises_scores():
    changes = {"kernels": "eager", "attention": "materialized", "padding_mask": False}
    model = build("bert-large", changes)
    (softmax,) = (op for op in model.layers[1].operators if op.name == "softmax")
    (forward,) = softmax.forward(Share(samples=1))
    assert (forward.size, forward.launches) == (4 * 2 * 16 * 512 * 512, 2)


def test_megatron_masks_scores_in_fp32_in_place():
    """Two kernels forward; backward autograd copies what is around the mask."""
    model = build("gpt3-175b", {"attention": "materialized"})
    (softmax,) = (op for op in model.layers[1].operators if op.name == "softmax")
    share = Share(samples=1, element=4)
    scores = 4 * 96 * 2048 * 2048
    (forward,), (backward,) = softmax.forward(share), softmax.backward_input(share)
    assert (forward.size, forward.launches) == (4 * scores, 2)
    assert (backward.size, backward.launches) == (12 * scores, 6)


def test_autocast_normalises_scores_in_fp32():
    """Scale and copies at two bytes or from and to them, mask and softmax at four."""
    model = build("bert-large", {"kernels": "huggingface-autocast"})
    (softmax,) = (op for op in model.layers[1].operators if op.name == "softmax")
    share = Share(samples=3)
    scores = 3 * 16 * 512 * 512
    (forward,), (backward,) = softmax.forward(share), softmax.backward_input(share)
    assert forward.size == (4 + 6 + 8 + 6) * scores
    assert backward.size == (6 + 12 + 6 + 4) * scores
    assert softmax.saved_bytes(share) == 4 * scores
