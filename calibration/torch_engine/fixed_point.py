"""Fixed-point training with stochastic rounding, emulated in fp32.

Weights, optimizer state, activations and gradients are multiples of 2^-fraction, and
saturate at the ends of the word's range. An operator accumulates in fp32, which stands
for the hardware's wide accumulator, and its result is rounded once. There are no master
weights: an update below the resolution survives only through stochastic rounding.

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
from torch.utils._pytree import tree_map_only
from typing_extensions import override

from rehearsal.calibration.modules import LayerModule
from rehearsal.calibration.torch_engine.carried import count
from rehearsal.calibration.torch_engine.compression.codecs import as_bytes, from_bytes
from rehearsal.calibration.torch_engine.compression.reductions import Pending, Steps, by_owners
from rehearsal.simulator.planning.plan import Plan

WORDS = {"fixed16": torch.int16, "fixed8": torch.int8}


@dataclass(frozen=True, slots=True)
class FixedPoint:
    """A number format and its rounding; also a `Codec` of whole words.

    Fields:
        word: the integer type that would hold a value.
        fraction: bits after the point [1].
        generator: of stochastic rounding; None rounds to the nearest value.
    """

    word: torch.dtype
    fraction: int
    generator: torch.Generator | None

    def __call__(self, values: Tensor) -> Tensor:
        """Rounded values, in their own dtype."""
        return self._integers(values) / (1 << self.fraction)

    def encode(self, values: Tensor) -> Tensor:
        """The bytes of the rounded words."""
        return as_bytes(self._integers(values).to(self.word))

    def decode(self, message: Tensor, length: int) -> Tensor:
        """The values of the words."""
        return from_bytes(message, self.word)[:length].float() / (1 << self.fraction)

    def _integers(self, values: Tensor) -> Tensor:
        scaled = values * (1 << self.fraction)
        if self.generator is None:
            whole = scaled.round()
        else:
            noise = torch.empty_like(scaled).uniform_(generator=self.generator)
            whole = scaled.floor()
            whole += noise < scaled - whole
        limits = torch.iinfo(self.word)
        return whole.clamp_(limits.min, limits.max)


def fixed_point_of(plan: Plan, device: str, seed: int) -> FixedPoint:
    """The plan's format; by default, half of the bits are after the point."""
    word, fraction = WORDS[plan.training.precision], plan.training.fraction
    generator = torch.Generator(device).manual_seed(seed)
    half = torch.iinfo(word).bits // 2
    return FixedPoint(word, half if fraction is None else fraction, generator)


def round_passes(layers: Iterable[LayerModule], rounding: FixedPoint) -> None:
    """Round every operator's output, and the gradient that arrives there."""
    for layer in layers:
        for module in layer.children():
            module.register_forward_hook(partial(_round_output, rounding))


def round_updates(optimizer: torch.optim.Optimizer, rounding: FixedPoint) -> None:
    """Round weights and optimizer state, now and after every step.

    Replicas stay identical if their `rounding` has the same seed.
    """
    parameters = [each for group in optimizer.param_groups for each in group["params"]]

    @torch.no_grad()
    def round_all(*_: Any) -> None:
        for parameter in parameters:
            for tensor in (parameter, *optimizer.state.get(parameter, {}).values()):
                tensor.copy_(rounding(tensor))

    @torch.no_grad()
    def round_gradients(*_: Any) -> None:
        for gradient in (each.grad for each in parameters if each.grad is not None):
            gradient.copy_(rounding(gradient))

    round_all()
    optimizer.register_step_pre_hook(round_gradients)
    optimizer.register_step_post_hook(round_all)


def fixed_sum(rounding: FixedPoint, group: dist.ProcessGroup, values: Tensor) -> Steps:
    """An all-reduce of words; NCCL and Gloo cannot reduce 16-bit integers."""
    count("all-reduce", "data", group.size(), len(values) * rounding.word.itemsize)
    steps = by_owners([rounding] * group.size(), rounding, group, values)
    yield Pending(steps, carrier=group)


def _round_output(rounding: FixedPoint, _: nn.Module, __: Any, output: Any) -> Any:
    def rounded(tensor: Tensor) -> Tensor:
        return _Round.apply(tensor, rounding) if tensor.is_floating_point() else tensor

    return tree_map_only(Tensor, rounded, output)


class _Round(torch.autograd.Function):
    """Rounds in both passes; the gradient passes straight through the rounding."""

    @staticmethod
    @override
    def forward(ctx: Any, values: Tensor, rounding: FixedPoint) -> Tensor:
        ctx.rounding = rounding
        return rounding(values)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return ctx.rounding(gradients[0]), None
