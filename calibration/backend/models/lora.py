"""Find the LoRA adapters of a layer, and add their updates to the base outputs.

Source: Hu et al., LoRA, arXiv:2106.09685, section 4.1.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from rehearsal.models.elementwise.elementwise_functions import Gate, Heads
from rehearsal.models.fine_tuning.linear_module_names import get_linear_modules
from rehearsal.models.model import Model
from rehearsal.models.operators import Linear, Operator

_LORA_SCALE = 2.0  # alpha / rank; the plan has no key for it, as it costs nothing


def adapter_role(operator: Operator) -> str:
    """Return an operator's part in a LoRA adapter (`down`, `up`, `sum`, `gradient`) or ""."""
    return operator.name.partition(" adapter ")[2]


class ColumnSlice(NamedTuple):
    """The output columns of a fused QKV or gate-up GEMM that belong to one projection.

    Q, K and V alternate by KV head, and gate and up in blocks, so that a TP shard has some of each.
    The projection has `start:end` of every `period` columns.
    """

    start: int
    end: int
    period: int


class LoraAdapter(NamedTuple):
    """One LoRA adapter of an operator.

    Fields:
        down, up: Names of the modules A and B in the layer.
        columns: The output columns that it updates; None for all.
    """

    down: str
    up: str
    columns: ColumnSlice | None

    def add(self, output: Tensor, update: Tensor) -> Tensor:
        """Return the base operator's `output` plus the adapter's scaled `update`."""
        if self.columns is not None:
            start, end, period = self.columns
            blocks = torch.unflatten(update, -1, (-1, end - start))
            update = functional.pad(blocks, (start, period - end)).flatten(-2)
        return output + _LORA_SCALE * update


def find_adapter_columns(
    lora_b: Operator, base: Operator, later_operators: Sequence[Operator], model: Model
) -> ColumnSlice | None:
    """Return the output columns of `base` that an adapter updates; None for all."""
    if not isinstance(base, Linear) or not isinstance(lora_b, Linear):
        return None
    if lora_b.out_features == base.out_features:
        return None
    target = lora_b.name.removesuffix(" adapter up").rpartition(" ")[2]
    modules = get_linear_modules(base, model)
    position = [module.name for module in modules].index(target)
    start = sum(module.out_features for module in modules[:position])
    repeats = base.out_features // _column_period(base, later_operators)
    return ColumnSlice(
        *(column // repeats for column in (start, start + lora_b.out_features, base.out_features))
    )


def _column_period(base: Linear, later_operators: Sequence[Operator]) -> int:
    """Return after how many columns a fused GEMM's Q/K/V or gate/up interleaving repeats."""
    for operator in (op for op in later_operators if not adapter_role(op)):
        function = getattr(operator, "function", None)
        if isinstance(function, Heads):
            return (function.heads_per_group + 2) * function.head_dim
        if isinstance(function, Gate):
            return 2 * function.block_size
        if isinstance(operator, Linear):
            break
    return base.out_features
