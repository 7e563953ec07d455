"""Add the vision encoder and the projector to a language model.

They run after the token embedding, on the first pipeline stage. Transformers has no TP plan for
these encoders, so each TP rank runs them whole. Other libraries shard the blocks.

Limits: images are square, and all samples have as many. Windows are one batched attention call, as
with FlashAttention; under SDPA, transformers loops over them. RoPE runs in the compute dtype.
Parameters that get no gradient count as frozen, although DeepSpeed allocates states for them. The
language model stays causal, although Gemma 3 attends both ways within an image.

Source: the modeling files of transformers 5.27; pytorch/torchtitan,
`models/common/vision_encoder_sharding.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import groupby

from rehearsal.models.attention import build_core_attention
from rehearsal.models.elementwise_costs import ElementwiseCost
from rehearsal.models.lora import freeze_layer
from rehearsal.models.model import Layer, Model, ModelPart
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer import build_block
from rehearsal.models.transformer_elementwise import (
    build_activation,
    build_hidden_norm,
    build_parameter,
)
from rehearsal.models.transformer_shape import HF_KERNELS, TransformerShape
from rehearsal.models.vision_shape import VisionInput

_ADD = ElementwiseCost(6.0, 2.0, 0.0, (1, 1))
# A product with a learned vector, whose gradient needs the input.
_LAYER_SCALE = ElementwiseCost(4.0, 12.0, 2.0, (1, 3), wgrad_saved_bytes=2.0)
# A transposing copy, which the average pooling reads and saves.
_POOLING = ElementwiseCost(6.0, 6.0, 2.0, (2, 2))
_UNUSED_BLOCK = "unused vision block"


def add_vision_encoder(model: Model, vision: VisionInput) -> Model:
    """Return the model with the encoder's and the projector's layers after its embedding."""
    assert model.shape is not None
    layers = tuple(build_vision_layers(model.shape, vision))
    embedding, *other_layers = model.layers
    return replace(model, layers=(embedding, *layers, *other_layers), vision=vision)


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
    yield from _iter_blocks(shape, vision)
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
        needs_grad = needs_grad or layer.parameters > 0
        return replace(layer, has_backward=needs_grad)

    return model.map_layers(mark_layer)


def _build_encoder_shape(language: TransformerShape, vision: VisionInput) -> TransformerShape:
    """Return the encoder as a transformer whose sequence holds all tiles of a sample."""
    encoder = vision.encoder
    return TransformerShape(
        family="bert",
        layers=encoder.layers,
        hidden=encoder.hidden,
        heads=encoder.heads,
        kv_heads=encoder.heads,
        feed_forward=encoder.feed_forward,
        sequence_length=vision.patches + vision.tiles * encoder.has_class_token,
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
        encoder.channels * encoder.patch_size**2,
        shape.hidden,
        bias=encoder.has_patch_bias,
        needs_input_gradient=False,
    )
    if num_vectors := encoder.positions + encoder.has_class_token:
        elements = shape.sequence_length * shape.hidden
        yield _ADD.to_operator("positions", elements, parameters=num_vectors * shape.hidden)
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
    block = windowed = build("vision block", shape.sequence_length // vision.tiles)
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
    heads, head_dim = round(shape.heads * shape.sequence_length / num_keys), shape.head_dim
    windows = replace(
        shape, sequence_length=num_keys, heads=heads, kv_heads=heads, head_width=head_dim
    )
    elements = shape.sequence_length * shape.hidden
    for op in build_block(shape):
        if op.name == "context layout":
            yield from build_core_attention(windows, head_dim, head_dim)
        if has_scale and op.name.endswith("residual"):
            yield _LAYER_SCALE.to_operator(f"{op.name} scale", elements, parameters=shape.hidden)
        if not op.is_core_attention:
            yield op


def _replicate(op: Operator) -> Operator:
    return replace(op, split=Split.NONE) if isinstance(op, Linear | Elementwise) else op


def _iter_projector_operators(
    shape: TransformerShape, vision: VisionInput, out_features: int
) -> Iterator[Operator]:
    encoder, tokens = vision.encoder, vision.tokens
    merged = replace(shape, sequence_length=tokens, hidden=shape.hidden * encoder.merged_patches)

    def build_mlp(in_features: int, width: int) -> tuple[Operator, ...]:
        bias = encoder.has_projector_bias
        return (
            Linear("projector fc1", tokens, in_features, width, bias=bias),
            build_activation("projector gelu", tokens * width, Split.NONE),
            Linear("projector fc2", tokens, width, out_features, bias=bias),
        )

    match encoder.projector:
        case "merger":
            # DeepStack's mergers normalise the patches after joining them.
            for norm_shape in [merged] * (encoder.feature_layers - 1) + [shape]:
                yield build_hidden_norm("projector norm", norm_shape)
                yield from build_mlp(merged.hidden, merged.hidden)
        case "pixel shuffle":
            traits = replace(shape.traits, norm="layer")
            yield build_hidden_norm("projector norm", replace(merged, variant=traits))
            yield from build_mlp(merged.hidden, out_features)
        case "pooling":
            pooled = replace(
                shape, sequence_length=tokens, variant=replace(shape.traits, norm="rms")
            )
            yield _POOLING.to_operator("pooling", vision.patches * shape.hidden)
            yield build_hidden_norm("projector norm", pooled)
            yield Linear("projector matrix", tokens, shape.hidden, out_features, bias=False)
        case "mlp":
            yield from build_mlp(encoder.feature_layers * shape.hidden, out_features)
