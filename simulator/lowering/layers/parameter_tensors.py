"""The shapes of a layer's parameter tensors, in the order their gradients become ready.

The backward pass visits operators in reverse. Autograd finishes a linear layer's bias before its
weight, and a norm's weight before its bias.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.model import Layer
from rehearsal.models.operators import EmbeddingBag, Linear, Operator, Split
from rehearsal.models.parameter_shapes import operator_parameter_shapes
from rehearsal.simulator.lowering.stage_partition import count_operator_params, count_tied_params
from rehearsal.units import Count


class ParamTensor(NamedTuple):
    """A parameter tensor on one rank, viewed as a matrix with dimension 0 as its rows."""

    elements: Count
    rows: Count

    @property
    def columns(self) -> Count:
        """The elements of a row; 1 for a vector."""
        return self.elements / max(self.rows, 1)

    def row_shard(self, num_shards: Count) -> ParamTensor:
        """Return an equal share of the rows, but at least one."""
        rows = max(self.rows / num_shards, 1)
        return ParamTensor(rows * self.columns, rows)


def layer_param_tensors(
    layer: Layer,
    tp_size: float,
    ep_size: float = 1,
    *,
    is_tied_copy: bool,
    splits_projections: bool = False,
) -> tuple[ParamTensor, ...]:
    """Return a layer's parameter tensors on one TP rank.

    Expert-parallel parameters are excluded. With `is_tied_copy`, a layer tied to another stage
    counts its own copy of the shared embedding table. With `splits_projections`, each unfused
    projection, such as Q, K or V, has its own tensors.
    """
    has_copy = is_tied_copy and layer.tied_to is not None
    tensors: list[ParamTensor] = []
    if layer.measurements:
        # A capture records the order and sizes of the gradients, but not their shapes. Each takes
        # the rows of a parameter of its size.
        params = (param for op in layer.operators for param in operator_parameter_shapes(op))
        rows_by_size = {param.elements: param.shape[0] for param in params if param.shape}
        if has_copy:
            tensors.append(_tied_tensor(layer, tp_size))
        for grad in layer.measurements.gradients:
            if ep_size == 1 or not grad.is_expert:
                size = grad.elements / (tp_size if grad.is_sharded else 1)
                tensors.append(ParamTensor(size, rows_by_size.get(grad.elements, size)))
        return tuple(tensors)

    # The backward pass produces the gradients from the last operator to the first.
    for operator in reversed(layer.operators):
        if ep_size > 1 and isinstance(operator, ExpertLinear):
            continue
        if splits_projections and isinstance(operator, Linear) and operator.is_unfused:
            for out_features in reversed(operator.split_sizes):
                projection = replace(operator, out_features=out_features, split_sizes=())
                tensors += operator_param_tensors(projection, tp_size)
            continue
        tensors += operator_param_tensors(operator, tp_size)
        if has_copy and isinstance(operator, Linear) and not operator.owns_weight:
            tensors.append(_tied_tensor(layer, tp_size))
    return tuple(tensors)


def _tied_tensor(layer: Layer, tp_size: float) -> ParamTensor:
    rows = sum(
        each.out_features
        for each in layer.operators
        if isinstance(each, Linear) and not each.owns_weight
    )
    return ParamTensor(count_tied_params(layer, tp_size), rows / tp_size)


def operator_param_tensors(operator: Operator, tp_size: float) -> tuple[ParamTensor, ...]:
    """Return an operator's parameter tensors on one TP rank."""
    local_params = count_operator_params(operator, tp_size)
    if not local_params:
        return ()
    params = operator_parameter_shapes(operator)[::-1]
    unsharded_params = sum(param.elements for param in params)
    sizes = [local_params * param.elements / unsharded_params for param in params]
    if isinstance(operator, Linear) and operator.bias:
        bias_size = operator.out_features / (tp_size if operator.split is Split.COLUMN else 1)
        sizes = [bias_size, local_params - bias_size][: len(params)]
    row_shards = tp_size if operator.split in {Split.COLUMN, Split.VOCABULARY} else 1
    return tuple(
        ParamTensor(size, param.shape[0] / row_shards if len(param.shape) > 1 else size)
        for param, size in zip(params, sizes, strict=True)
    )


def shard_padding(operator: Operator, tp_size: int, num_shards: int) -> Count:
    """Return the elements that pad an operator's tensors for even dim-0 sharding."""
    if isinstance(operator, EmbeddingBag):
        return 0.0
    split = operator.split if tp_size > 1 else Split.NONE
    num_padded = 0.0
    for param in operator_parameter_shapes(operator):
        num_rows = param.shape[0]
        row_size = param.elements / param.shape[0]
        if isinstance(operator, ExpertLinear) and split is not Split.NONE:
            row_size /= tp_size  # dimension 0 is that of the experts
        elif split in {Split.COLUMN, Split.VOCABULARY}:
            num_rows //= tp_size
        elif split is Split.ROW and len(param.shape) > 1:
            row_size /= tp_size
        num_padded += -num_rows % num_shards * row_size
    return num_padded


def tied_shard_padding(layer: Layer, tp_size: int, num_shards: int) -> Count:
    """Return the elements that pad a layer's copy of the tied embedding table."""
    return sum(
        -(operator.out_features // tp_size) % num_shards * operator.in_features
        for operator in layer.operators
        if isinstance(operator, Linear) and not operator.owns_weight
    )
