"""Fixed-point training with stochastic rounding, emulated in fp32.

Weights, optimizer state, activations and gradients are multiples of 2^-`fraction_bits`, clamped to
the range of the integer type. An operator accumulates in fp32, in place of the hardware's wide
accumulator, and its result is rounded once. There are no master weights, so smaller updates survive
only through stochastic rounding.

Source: Gupta et al., Deep learning with limited numerical precision, arXiv:1502.02551.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from typing_extensions import override

from rehearsal.calibration.backend.compression.reductions import (
    PendingReduction,
    ReductionSteps,
    sum_by_all_to_all,
)
from rehearsal.calibration.backend.compression.tensor_operations import as_bytes, from_bytes
from rehearsal.calibration.backend.measuring.comm_accounting import record_message
from rehearsal.calibration.backend.models import LayerModule
from rehearsal.calibration.backend.private_api.torch_api import tree_map_only
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan

FIXED_POINT_DTYPES = {"fixed16": torch.int16, "fixed8": torch.int8}


@dataclass(frozen=True, slots=True)
class FixedPointFormat:
    """A fixed-point number format that rounds tensors and encodes them as integers.

    Fields:
        int_dtype: The integer type that would store a value.
        fraction_bits: Number of bits after the binary point.
        generator: RNG for stochastic rounding. None rounds to nearest.
    """

    int_dtype: torch.dtype
    fraction_bits: int
    generator: torch.Generator | None

    def __call__(self, values: Tensor) -> Tensor:
        """Round `values` to this format, keeping their dtype."""
        return self._quantize(values) / (1 << self.fraction_bits)

    def encode(self, values: Tensor) -> Tensor:
        """Round `values` and return the bytes of the resulting integers."""
        return as_bytes(self._quantize(values).to(self.int_dtype))

    def decode(self, message: Tensor, length: int) -> Tensor:
        """Convert the bytes of `length` integers back to fp32 values."""
        return from_bytes(message, self.int_dtype)[:length].float() / (1 << self.fraction_bits)

    def _quantize(self, values: Tensor) -> Tensor:
        scaled = values * (1 << self.fraction_bits)
        if self.generator is None:
            rounded = scaled.round()
        else:
            noise = torch.empty_like(scaled).uniform_(generator=self.generator)
            rounded = scaled.floor()
            # Round up with a probability equal to the remainder, which is unbiased.
            round_up_mask = noise < scaled - rounded
            rounded += round_up_mask
        limits = torch.iinfo(self.int_dtype)
        return rounded.clamp_(limits.min, limits.max)


def build_fixed_point_format(plan: ResolvedPlan, device: str, seed: int) -> FixedPointFormat:
    """Build the plan's fixed-point format; by default, half of the bits are fractional."""
    int_dtype = FIXED_POINT_DTYPES[plan.training.precision]
    fraction_bits = plan.training.fraction
    generator = torch.Generator(device).manual_seed(seed)
    default_bits = torch.iinfo(int_dtype).bits // 2
    return FixedPointFormat(
        int_dtype, default_bits if fraction_bits is None else fraction_bits, generator
    )


def register_activation_rounding(layers: Iterable[LayerModule], rounding: FixedPointFormat) -> None:
    """Round every operator's output and the gradient of that output."""
    for layer in layers:
        for module in layer.children():
            module.register_forward_hook(partial(_round_output, rounding))


def register_update_rounding(optimizer: torch.optim.Optimizer, rounding: FixedPointFormat) -> None:
    """Round weights and optimizer state, now and after every step.

    Replicas stay identical if their `rounding` has the same seed.
    """
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]

    @torch.no_grad()
    def round_weights_and_state(*_: Any) -> None:
        for parameter in parameters:
            for tensor in (parameter, *optimizer.state.get(parameter, {}).values()):
                tensor.copy_(rounding(tensor))

    @torch.no_grad()
    def round_gradients(*_: Any) -> None:
        for gradient in (parameter.grad for parameter in parameters if parameter.grad is not None):
            gradient.copy_(rounding(gradient))

    round_weights_and_state()
    optimizer.register_step_pre_hook(round_gradients)
    optimizer.register_step_post_hook(round_weights_and_state)


def fixed_point_all_reduce(
    rounding: FixedPointFormat, group: dist.ProcessGroup, values: Tensor
) -> ReductionSteps:
    """All-reduce in fixed point; NCCL and Gloo cannot reduce 16-bit integers."""
    record_message("all-reduce", "data", group.size(), len(values) * rounding.int_dtype.itemsize)
    steps = sum_by_all_to_all([rounding] * group.size(), rounding, group, values)
    yield PendingReduction(steps, transport_group=group)


def _round_output(rounding: FixedPointFormat, _: nn.Module, __: Any, output: Any) -> Any:
    def round_tensor(tensor: Tensor) -> Tensor:
        is_float = tensor.is_floating_point()
        return _StraightThroughRound.apply(tensor, rounding) if is_float else tensor

    return tree_map_only(Tensor, round_tensor, output)


class _StraightThroughRound(torch.autograd.Function):
    """Rounds in both passes; the gradient passes straight through the rounding."""

    @staticmethod
    @override
    def forward(ctx: Any, values: Tensor, rounding: FixedPointFormat) -> Tensor:
        ctx.rounding = rounding
        return rounding(values)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return ctx.rounding(gradients[0]), None
