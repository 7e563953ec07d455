"""Choose the dimensions with which a transformer has another number of parameters.

Depth and width follow `size_trend.py`, rounded so that they shard. The width of the MLP or of the
experts then makes up the count. Everything else stays, such as the vocabulary, the head size and
the number of experts. Every `ValueError` message starts with the plan key.

Limits: state-space and linear-attention mixers, MLA's ranks and a shared MLP with a width of its
own keep their sizes.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from math import floor, gcd, log, log2, sqrt
from typing import Any

from rehearsal.models.model import Model
from rehearsal.models.overrides import override_shape
from rehearsal.models.size_trend import PUBLISHED_TREND, PowerLaw, SizeTrend
from rehearsal.models.transformer_layers.transformer import build_transformer
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.units import Ratio, format_count

Dimensions = dict[str, Any]
"""Values of the keys of `[model]`."""

_SIZE_STEP: Ratio = 1.01
"""Sizes are rounded to powers of this, and met within half a step, so that they are monotonic."""
_MAX_ERROR: Ratio = 0.02
_MLP_ALIGNMENTS = (256, 128, 64, 32, 16, 8)
_MIN_MLP_RATIO: Ratio = 1 / 3  # of the width that keeps the MLP's share of a block
_MAX_TP_SIZE = 8


@lru_cache(maxsize=256)
def count_parameters(shape: TransformerShape) -> int:
    """Return the parameters of a language model, without encoders, MTP layers and adapters."""
    return build_transformer("", shape).parameters


def measure_model_size(model: Model) -> int:
    """Return the size of any model, as `model.parameters` counts it."""
    return count_parameters(model.shape) if model.shape else model.total_parameters


def scale_dimensions(
    model: Model,
    parameters: float,
    *,
    keeps_tying: bool = False,
    trend: SizeTrend = PUBLISHED_TREND,
) -> Dimensions:
    """Return the overrides that give a model about `parameters`; none if it has about as many.

    Args:
        keeps_tying: Whether the embeddings stay tied or untied at every size.

    Raises:
        ValueError: The model cannot be scaled, or not to this size.
    """
    shape = model.shape
    if shape is None or shape.has_encoder:
        kind = "has an encoder and a decoder" if shape else "is not a transformer"
        raise ValueError(
            f"parameters: {model.name} {kind}, and only decoder-only and encoder-only transformers"
            " can be scaled; remove the key"
        )
    own_size = count_parameters(shape)
    num_steps = round(log(parameters / own_size, _SIZE_STEP))
    if abs(num_steps) <= 1:  # a model's name gives its size only roughly
        return {}
    size = own_size * _SIZE_STEP**num_steps
    scaler = _Scaler(shape, _count_block_parameters(model), size, trend)
    is_tied = shape.tied if keeps_tying else scaler.is_tied
    with suppress(ValueError):  # some kinds of blocks have heads of their own
        dimensions = scaler.choose_dimensions(is_tied=is_tied)
        if dimensions and abs(scaler.count(dimensions) / parameters - 1) <= _MAX_ERROR:
            return dimensions
    raise ValueError(
        f"parameters: {model.name} has {format_count(own_size)} parameters, and cannot be scaled"
        f" to {format_count(parameters)} with its vocabulary and its kinds of layers; choose a"
        " size closer to its own, or another model"
    )


def _count_block_parameters(model: Model) -> int:
    return sum(layer.parameters for layer in model.layers if layer.role == "block")


def _round_to(value: float, step: int) -> int:
    return max(round(value / step), 1) * step


def _floor_to_power_of_two(value: float) -> int:
    return 1 << max(floor(log2(value)), 0)


def _round_heads(heads: float) -> int:
    """Round to a multiple of 8, or of less in a model that is too small for such a TP size."""
    return _round_to(heads, min(_floor_to_power_of_two(heads / 2.5), _MAX_TP_SIZE))


def _has_free_heads(shape: TransformerShape) -> bool:
    """Return whether the head size is independent of the width. For Llama, libraries derive it."""
    return bool(shape.stated_head_dim) and shape.traits.label != "llama"


def _round_free_heads(heads: float) -> int:
    """Round to a power of two, as most dense models with free heads do; above 64, more finely."""
    return _round_to(heads, 32) if heads > 64 else 1 << max(round(log2(heads)), 0)


def _round_layers(layers: float) -> int:
    """Round to a multiple of 4 from 20 layers, of 8 from 40, and so on."""
    return _round_to(layers, _floor_to_power_of_two(layers / 5))


@dataclass(frozen=True, slots=True)
class _Scaler:
    """Scales one shape, whose blocks have `block_parameters`, to one size."""

    shape: TransformerShape
    block_parameters: int
    size: float
    trend: SizeTrend

    @property
    def is_tied(self) -> bool:
        """Whether this size ties its embeddings. A model that defies the trend keeps its way."""
        shape = self.shape
        own_size = count_parameters(shape)
        would_tie = shape.vocabulary * shape.hidden > self.trend.min_tied_share * own_size
        if shape.family != "llama" or shape.tied != would_tie:  # GPT and BERT tie at every size
            return shape.tied
        block_parameters = self.block_parameters * self.size / own_size
        hidden = self._follow(self.trend.hidden, shape.hidden, block_parameters)
        return shape.vocabulary * hidden > self.trend.min_tied_share * self.size

    def choose_dimensions(self, *, is_tied: bool) -> Dimensions | None:
        """Return the dimensions that come closest to the size; None if no MLP makes it up."""
        block_parameters = self._solve_block_parameters(is_tied=is_tied)
        ideal_hidden = self._follow(self.trend.hidden, self.shape.hidden, block_parameters)
        ideal_layers = self._follow(self.trend.layers, self.shape.layers, block_parameters)
        if not self.shape.traits.is_gated:  # its blocks are smaller than those of the trend
            growth = block_parameters / self.block_parameters
            block_growth = growth * self.shape.layers / ideal_layers
            ideal_hidden = self.shape.hidden * sqrt(block_growth)
        dimensions = self._choose_width(ideal_hidden)
        # The depth makes up half of what the width lost to rounding, and the MLP the other half.
        layers = _round_layers(ideal_layers * ideal_hidden / dimensions["hidden"])
        dense_layers = self.shape.experts.dense_layers if self.shape.experts else 0
        dimensions["layers"] = max(layers, dense_layers + 1)
        dimensions["tied_embeddings"] = is_tied
        return self._add_mlp(dimensions)

    def count(self, dimensions: Dimensions) -> int:
        """Return the parameters with some dimensions."""
        return count_parameters(override_shape("", self.shape, dimensions))

    @property
    def _own_weight(self) -> Ratio:
        """How much of the model's deviation from the trend stays: half at twice or half its size.

        All of it stays in an MoE model, since the trend is that of dense ones.
        """
        ratio = self.size / count_parameters(self.shape)
        return 1.0 if self.shape.experts else min(ratio, 1 / ratio)

    def _follow(self, law: PowerLaw, own: int, block_parameters: float) -> float:
        deviation = own / law.at(self.block_parameters)
        return float(law.at(block_parameters) * deviation**self._own_weight)

    def _solve_block_parameters(self, *, is_tied: bool) -> float:
        """Return what the embeddings leave of the size. They grow with the blocks' width."""
        shape = self.shape
        rows = (count_parameters(shape) - self.block_parameters) / shape.hidden
        if not shape.is_classifier:
            rows += shape.vocabulary * (shape.tied - is_tied)
        low = 1.0
        high = self.size
        while high > low * _SIZE_STEP**0.1:
            middle = sqrt(low * high)
            if middle + rows * self._follow(self.trend.hidden, shape.hidden, middle) > self.size:
                high = middle
            else:
                low = middle
        return low

    def _choose_width(self, ideal_hidden: float) -> Dimensions:
        shape = self.shape
        attention_ratio = shape.heads * shape.head_dim / shape.hidden
        hidden = _round_to(ideal_hidden, _floor_to_power_of_two(ideal_hidden / 6))
        if shape.latent:  # its head sizes do not follow from the hidden size
            heads = _round_heads(shape.heads * hidden / shape.hidden)
        elif attention_ratio == 1 and not _has_free_heads(shape):
            heads = _round_heads(ideal_hidden / shape.head_dim)
            hidden = heads * shape.head_dim
        else:  # in the trend, the heads together are as wide as the hidden state
            ideal_heads = attention_ratio**self._own_weight * ideal_hidden / shape.head_dim
            heads = _round_heads(ideal_heads) if shape.experts else _round_free_heads(ideal_heads)
        return {"hidden": hidden, "heads": heads, "kv_heads": self._choose_kv_heads(heads)}

    def _choose_kv_heads(self, heads: int) -> int:
        """Keep MHA and MQA. GQA grows only until each rank of a TP group has a KV head."""
        shape = self.shape
        if shape.kv_heads == shape.heads:
            return heads
        if shape.kv_heads == 1:
            return 1
        grown = min(shape.kv_heads * heads / shape.heads, _MAX_TP_SIZE)
        wanted = min(max(shape.kv_heads, grown), heads / 2)
        return gcd(heads, _floor_to_power_of_two(wanted))

    def _add_mlp(self, dimensions: Dimensions) -> Dimensions | None:
        """Add the most aligned width of the MLP or the experts that meets the size."""
        shape = self.shape
        growth = dimensions["hidden"] / shape.hidden
        keys = ["feed_forward"]
        own_width = shape.feed_forward
        if shape.experts:
            own_width = shape.experts.expert_feed_forward
            keys.append("expert_feed_forward")
            if own_width != shape.feed_forward:  # that of the dense layers
                dense_width = _round_to(growth * shape.feed_forward, _MLP_ALIGNMENTS[0])
                dimensions = {**dimensions, keys.pop(0): dense_width}

        def with_width(width: int) -> Dimensions:
            return dimensions | dict.fromkeys(keys, width)

        # The count is linear in the width.
        at_own_width = self.count(with_width(own_width))
        slope = self.count(with_width(own_width + 1)) - at_own_width
        if not slope:
            return None
        ideal = own_width + (self.size - at_own_width) / slope
        if ideal < _MIN_MLP_RATIO * growth * own_width:
            return None
        tolerance = self.size * (1 - 1 / sqrt(_SIZE_STEP)) / slope
        widths = [_round_to(ideal, alignment) for alignment in _MLP_ALIGNMENTS]
        return with_width(next((x for x in widths if abs(x - ideal) < tolerance), widths[-1]))
