"""Synthetic batches and the loss function that fit a model's inputs and outputs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from rehearsal.models.model import Model
from rehearsal.models.non_transformers.dlrm import num_dense_features
from rehearsal.models.operators import Embedding, EmbeddingBag
from rehearsal.models.sample_and_logit_shapes import (
    first_non_elementwise_operator,
    logits_shape,
    loss_kind,
    sample_shape,
)

Batch = tuple[Any, Any]
"""Inputs and targets: tensors, or tuples of them."""


def make_random_batch(
    model: Model, batch_size: int, *, seed: int = 0, device: torch.device | str = "cpu"
) -> Batch:
    """Return random inputs and targets that depend only on `seed`."""
    generator = torch.Generator().manual_seed(seed)
    inputs = _random_inputs(model, batch_size, generator)
    targets = _random_targets(model, batch_size, generator)
    return _to_device(inputs, device), _to_device(targets, device)


def _to_device(values: Any, device: torch.device | str) -> Any:
    if isinstance(values, tuple):
        return tuple(value.to(device) for value in values)
    return values.to(device)


def _random_inputs(model: Model, batch_size: int, generator: torch.Generator) -> Any:
    first_op = first_non_elementwise_operator(model)
    match first_op:
        case Embedding():
            shape = batch_size, first_op.rows_per_sample
            return torch.randint(first_op.num_embeddings, shape, generator=generator)
        case EmbeddingBag():
            sparse_ids = [
                torch.randint(
                    bag.num_embeddings, (batch_size, bag.rows_per_sample), generator=generator
                )
                for bag in model.layers[0].operators
                if isinstance(bag, EmbeddingBag)
            ]
            dense_shape = batch_size, num_dense_features(model)
            return (torch.randn(dense_shape, generator=generator), *sparse_ids)
    input_shape = sample_shape(model)
    assert input_shape is not None, first_op
    return torch.randn((batch_size, *input_shape), generator=generator)


def _random_targets(model: Model, batch_size: int, generator: torch.Generator) -> Any:
    """Return random class labels, or random probabilities for a binary cross-entropy loss."""
    last_layer = model.layers[-1]
    kind = loss_kind(model)
    if kind is None:
        return torch.zeros(batch_size)
    if kind == "binary cross entropy":
        num_outputs = last_layer.output_elements
        return torch.rand((batch_size, num_outputs), generator=generator)
    predictions_per_sample, num_classes = logits_shape(model)
    shape = (batch_size, predictions_per_sample) if predictions_per_sample > 1 else (batch_size,)
    targets = torch.randint(max(num_classes, 2), shape, generator=generator)
    if not last_layer.skip_outputs:
        return targets
    # BERT has a second output, for next-sentence prediction.
    return targets, torch.randint(2, (batch_size,), generator=generator)


def get_loss_function(model: Model) -> Callable[[Any, Any], Tensor]:
    """Return a function of outputs and targets that gives the mean loss.

    A model without a loss gets half the mean square of its output, whose gradient is proportional
    to that output.
    """
    match loss_kind(model):
        case "cross entropy":
            return partial(_cross_entropy, upcasts=not model.shape or model.shape.upcasts_logits)
        case "binary cross entropy":
            return _binary_cross_entropy
        case "distance":
            return _distance_loss
    return _half_mean_square


def _cross_entropy(outputs: Any, targets: Any, *, upcasts: bool) -> Tensor:
    """Return the cross-entropy, summed over the heads if there are several."""
    if isinstance(outputs, tuple):
        losses = [
            _cross_entropy(*pair, upcasts=upcasts) for pair in zip(outputs, targets, strict=True)
        ]
        return torch.stack(losses).sum()
    logits = outputs.flatten(0, -2).float() if upcasts else outputs.flatten(0, -2)
    if logits.shape[1] == 1:  # a binary classifier: the softmax of one logit is constant
        return _binary_cross_entropy(logits, targets.reshape(-1, 1).float())
    return functional.cross_entropy(logits, targets.flatten()).float()


def _binary_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    return functional.binary_cross_entropy_with_logits(outputs.flatten(1).float(), targets)


def _distance_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return LeNet-5's loss: the mean distance to the correct class's code vector."""
    return outputs.float().gather(1, targets[:, None]).mean()


def _half_mean_square(outputs: Tensor, targets: Tensor) -> Tensor:
    del targets
    return outputs.float().square().mean() / 2
