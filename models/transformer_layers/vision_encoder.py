"""Add the vision encoder and the projector to a language model.

They run after the token embedding, on the first pipeline stage. Transformers has no TP plan for
these encoders, so each TP rank runs them whole. Other libraries shard the blocks.

Limits: images are square, and all samples have as many. Windows are one batched attention call, as
with FlashAttention; under SDPA, transformers loops over them.
Parameters that get no gradient count as frozen, although DeepSpeed allocates states for them.
LLaVA's last block, whose output is not used, saves no activations. Cross-attention has no norms of
queries and keys, and a pipeline does not send it the images' embeddings.

Source: the modeling files of transformers 5.27; pytorch/torchtitan,
`models/common/vision_encoder_sharding.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache
from itertools import groupby
from typing import Literal

from rehearsal.models.attention_layers.attention import build_core_attention, build_cross_attention
from rehearsal.models.elementwise.elementwise_costs import ElementwiseCost
from rehearsal.models.fine_tuning.lora import freeze_layer
from rehearsal.models.model import Layer, Model, ModelPart
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_layers.hf_implementation import LLAMA
from rehearsal.models.transformer_layers.transformer import build_block, build_transformer
from rehearsal.models.transformer_layers.transformer_elementwise import (
    build_activation,
    build_hidden_norm,
    build_parameter,
)
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS, TransformerShape
from rehearsal.models.transformer_layers.vision_shape import VisionInput

PIXEL_VALUES = "pixel values"
"""The name of the operator that holds the images of a batch."""
_ADD = ElementwiseCost(6.0, 2.0, 0.0, (1, 1))
# A product with a learned vector, whose gradient needs the input.
_LAYER_SCALE = ElementwiseCost(4.0, 12.0, 2.0, (1, 3), wgrad_saved_bytes=2.0)
# A transposing copy, which the average pooling reads and saves.
_POOLING = ElementwiseCost(6.0, 6.0, 2.0, (2, 2))
# Per query or key element: two casts, and RoPE's traffic once more. Five fp32 tensors and the
# output of the QKV projection are live at once.
_ROPE_UPCAST = ElementwiseCost(32.0, 44.0, 0.0, (4, 4), temporary_bytes=13.0)
_HELD_IN_FP32 = ElementwiseCost(0.0, 0.0, 4.0, (0, 0))
_UNUSED_BLOCK = "unused vision block"


def add_vision_encoder(model: Model, vision: VisionInput) -> Model:
    """Return the model with the encoder's and the projector's layers after its embedding."""
    shape = model.shape
    layers = model.layers
    assert shape is not None
    if vision.images and vision.encoder.has_bidirectional_tokens:
        shape = replace(shape, modeling=replace(shape.modeling or LLAMA, always_masks=True))
        layers = build_transformer(model.name, shape).layers
    # The batch holds its images in fp32 until the backward pass ends, even if nothing saves them.
    num_values = vision.patches * vision.encoder.patch_features
    images = _HELD_IN_FP32.to_operator(PIXEL_VALUES, num_values, scales_with_dtype=False)
    embedding = replace(layers[0], operators=(images, *layers[0].operators))
    blocks = _replace_cross_attention_blocks(layers[1:-1], shape, vision)
    layers = (embedding, *build_vision_layers(shape, vision), *blocks, layers[-1])
    return replace(model, layers=layers, shape=shape, vision=vision)


def _replace_cross_attention_blocks(
    blocks: Iterable[Layer], shape: TransformerShape, vision: VisionInput
) -> Iterator[Layer]:
    """Yield the blocks, with those that attend to the images. Text alone skips these."""
    num_keys = replace(vision, images=max(vision.images, 1)).embeddings

    @cache
    def build(*, is_first: bool) -> Layer:
        side: Literal["first target", "target"] = "first target" if is_first else "target"
        attention = build_cross_attention(replace(shape, side=side, encoder_length=num_keys))
        operators = (*attention, *build_block(replace(shape, half="feed forward")))
        layer = Layer("cross-attention block", operators, shape.sequence_length * shape.hidden)
        if vision.images:
            return layer
        return replace(freeze_layer(layer), has_forward=False, has_backward=False)

    indices = vision.encoder.cross_attention_blocks
    for index, block in enumerate(blocks):
        yield build(is_first=index == min(indices)) if index in indices else block


def add_idle_encoders(model: Model) -> Model:
    """Return the model with the frozen blocks of `shape.idle_encoders` after its embedding."""
    shape = model.shape
    if shape is None or not any(encoder.layers for encoder in shape.idle_encoders):
        return model
    blocks: list[Layer] = []
    for encoder in shape.idle_encoders:
        hidden = encoder.hidden
        num_inner = (2 if encoder.is_gated else 1) * encoder.feed_forward
        operators = (
            Linear("qkv", 1, hidden, 3 * hidden),
            Linear("projection", 1, hidden, hidden),
            Linear("fc1", 1, hidden, num_inner),
            Linear("fc2", 1, encoder.feed_forward, hidden),
        )
        block = freeze_layer(_build_layer(f"{encoder.name} block", operators, shape, "encoder"))
        idle_block = replace(block, is_vision_block=True, has_forward=False, has_backward=False)
        blocks += [idle_block] * encoder.layers
    return replace(model, layers=(model.layers[0], *blocks, *model.layers[1:]))


def build_vision_layers(language: TransformerShape, vision: VisionInput) -> Iterator[Layer]:
    """Yield the layers of the encoder and the projector, with the language model's kernels."""
    if not vision.images:
        for layer, equal_layers in groupby(
            build_vision_layers(language, replace(vision, images=1))
        ):
            idle_layer = replace(freeze_layer(layer), has_forward=False, has_backward=False)
            yield from (idle_layer for _ in equal_layers)
        return
    shape = _build_encoder_shape(language, vision)
    yield _build_layer("patch embedding", _iter_patch_operators(shape, vision), shape, "encoder")
    merger = _build_merger(shape, vision, language.hidden)
    for index, block in enumerate(_iter_blocks(shape, vision)):
        yield block
        if index in vision.encoder.deepstack_blocks:
            yield merger
    if shape.traits.has_final_norm:
        norm = build_hidden_norm("final norm", shape)
        yield _build_layer("vision norm", [norm], shape, "encoder")
    # The projector's output joins the embedded text, and a pipeline passes on both.
    operators = _iter_projector_operators(shape, vision, language.hidden)
    yield _build_layer("projector", operators, language, "projector")


def skip_frozen_backward(model: Model, *, has_input_grads: bool = False) -> Model:
    """Return the model without a backward pass in the vision layers before the first trained one.

    With `has_input_grads`, the patch embedding's output requires a gradient even if it is frozen.
    """
    needs_grad = has_input_grads

    def mark_layer(layer: Layer) -> Layer:
        nonlocal needs_grad
        if not layer.is_vision or not layer.has_forward or layer.name == _UNUSED_BLOCK:
            return layer
        has_backward = needs_grad or layer.parameters > 0
        if layer.part == "encoder":  # no block reads a merger's output
            needs_grad = has_backward
        return replace(layer, has_backward=has_backward)

    return model.map_layers(mark_layer)


def _build_encoder_shape(language: TransformerShape, vision: VisionInput) -> TransformerShape:
    """Return the encoder as a transformer whose sequence holds all tiles of a sample."""
    encoder = vision.encoder
    num_class_tokens = vision.tiles if encoder.has_class_token else 0
    return TransformerShape(
        family="bert",
        layers=encoder.layers,
        hidden=encoder.hidden,
        heads=encoder.heads,
        kv_heads=encoder.heads,
        feed_forward=encoder.feed_forward,
        sequence_length=vision.patches + num_class_tokens,
        vocabulary=1,
        positions=0,
        tied=False,
        attention="flash" if language.has_fused_attention else "materialized",
        kernels=language.kernels,
        variant=encoder.traits,
        modeling=encoder.modeling,
    )


def _build_layer(
    name: str, operators: Iterable[Operator], output: TransformerShape, part: ModelPart
) -> Layer:
    elements = output.sequence_length * output.hidden
    return Layer(name, tuple(operators), elements, role="embedding", part=part)


def _iter_patch_operators(shape: TransformerShape, vision: VisionInput) -> Iterator[Operator]:
    """Yield the embedding of the patches. They do not overlap, so its convolution is a GEMM."""
    encoder = vision.encoder
    yield Linear(
        "patches",
        vision.patches,
        encoder.patch_features,
        shape.hidden,
        bias=encoder.has_patch_bias,
        needs_input_gradient=False,
    )
    num_vectors = encoder.positions
    if encoder.has_class_token:
        num_vectors += 1
    if num_vectors:
        elements = shape.sequence_length * shape.hidden
        yield _ADD.to_operator("positions", elements, parameters=num_vectors * shape.hidden)
    if shape.traits.is_rotary:
        num_values = 2 * vision.patches * shape.head_dim
        yield _HELD_IN_FP32.to_operator("cosines and sines", num_values, scales_with_dtype=False)
    if shape.traits.has_embedding_norm:
        yield build_hidden_norm("embedding norm", shape)
    if encoder.unused_parameters:
        yield build_parameter("pooling head", encoder.unused_parameters)


def _iter_blocks(shape: TransformerShape, vision: VisionInput) -> Iterator[Layer]:
    def build(name: str, num_keys: int) -> Layer:
        operators = _iter_block_operators(shape, num_keys, has_scale=encoder.has_layer_scale)
        if shape.kernels in HF_KERNELS:
            operators = map(_replicate, operators)
        return replace(_build_layer(name, operators, shape, "encoder"), is_vision_block=True)

    encoder = vision.encoder
    num_sequences = vision.tiles // encoder.padded_tiles
    block = windowed = build("vision block", shape.sequence_length // num_sequences)
    if encoder.window:
        windowed = build("vision window block", encoder.count_window_keys(vision.pixels))
    for index in range(encoder.layers - encoder.unused_blocks):
        yield block if index in encoder.full_attention_blocks else windowed
    unused = replace(freeze_layer(block), name=_UNUSED_BLOCK, has_backward=False)
    yield from [unused] * encoder.unused_blocks


def _iter_block_operators(
    shape: TransformerShape, num_keys: int, *, has_scale: bool
) -> Iterator[Operator]:
    """Yield a block whose attention stays within tiles or windows of `num_keys` patches."""
    # Each tile or window is one more batch of heads.
    heads = round(shape.heads * shape.sequence_length / num_keys)
    head_dim = shape.head_dim
    windows = replace(
        shape, sequence_length=num_keys, heads=heads, kv_heads=heads, stated_head_dim=head_dim
    )
    elements = shape.sequence_length * shape.hidden
    for op in build_block(shape):
        if op.name == "qkv layout" and shape.traits.is_rotary and shape.kernels in HF_KERNELS:
            yield _ROPE_UPCAST.to_operator("rope upcast", 2 * elements)
        if op.name == "context layout":
            yield from build_core_attention(windows, head_dim, head_dim)
        if has_scale and op.name.endswith("residual"):
            yield _LAYER_SCALE.to_operator(f"{op.name} scale", elements, parameters=shape.hidden)
        if not op.is_core_attention:
            yield op


def _replicate(op: Operator) -> Operator:
    return replace(op, split=Split.NONE) if isinstance(op, Linear | Elementwise) else op


def _build_merger(shape: TransformerShape, vision: VisionInput, out_features: int) -> Layer:
    """Build a merger of DeepStack, which normalises the patches after joining them."""
    merged = _merge_patches(shape, vision)
    mlp = _build_mlp(vision, merged.hidden, merged.hidden, out_features)
    operators = build_hidden_norm("projector norm", merged), *mlp
    return _build_layer("deepstack merger", operators, shape, "projector")


def _iter_projector_operators(
    shape: TransformerShape, vision: VisionInput, out_features: int
) -> Iterator[Operator]:
    merged = _merge_patches(shape, vision)
    match vision.encoder.projector:
        case "merger":
            yield build_hidden_norm("projector norm", shape)
            yield from _build_mlp(vision, merged.hidden, merged.hidden, out_features)
        case "pixel shuffle":
            traits = replace(shape.traits, norm="layer")
            yield build_hidden_norm("projector norm", replace(merged, variant=traits))
            yield from _build_mlp(vision, merged.hidden, out_features, out_features)
        case "pooling":
            pooled = replace(merged, hidden=shape.hidden, variant=replace(shape.traits, norm="rms"))
            yield _POOLING.to_operator("pooling", vision.patches * shape.hidden)
            yield build_hidden_norm("projector norm", pooled)
            yield Linear(
                "projector matrix", vision.embeddings, shape.hidden, out_features, bias=False
            )
        case "linear":
            in_features = vision.encoder.feature_layers * shape.hidden
            yield Linear("projector matrix", vision.embeddings, in_features, out_features)
        case "mlp":
            in_features = vision.encoder.feature_layers * shape.hidden
            yield from _build_mlp(vision, in_features, out_features, out_features)


def _merge_patches(shape: TransformerShape, vision: VisionInput) -> TransformerShape:
    hidden = shape.hidden * vision.encoder.merged_patches
    return replace(shape, sequence_length=vision.embeddings, hidden=hidden)


def _build_mlp(
    vision: VisionInput, in_features: int, width: int, out_features: int
) -> tuple[Operator, ...]:
    tokens = vision.embeddings
    bias = vision.encoder.has_projector_bias
    return (
        Linear("projector fc1", tokens, in_features, width, bias=bias),
        build_activation("projector gelu", tokens * width, Split.NONE),
        Linear("projector fc2", tokens, width, out_features, bias=bias),
    )
