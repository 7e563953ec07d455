"""Build the model that a plan names, with the plan's overrides applied."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from math import gcd

from rehearsal.models import catalogue as model_catalogue
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.attention_layers.state_space_scan import ChunkedScan
from rehearsal.models.captured.file_format import Precision
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.fake_quantization import add_fake_quantization
from rehearsal.models.fine_tuning.lora import LoraOptions, apply_lora, freeze_layer
from rehearsal.models.fine_tuning.quantization import (
    BLOCKWISE_4_BIT,
    PEFT_FORMATS,
    QuantizationOptions,
    quantize_frozen_weights,
)
from rehearsal.models.huggingface import build_from_config
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.vision_configs import VISION_MODEL_TYPES
from rehearsal.models.model import Layer, Model, ModelPart
from rehearsal.models.operators import BatchedMatmul, Embedding, Linear, Operator, Split
from rehearsal.models.size_scaling import Dimensions, scale_dimensions
from rehearsal.models.transformer_layers.multi_token_prediction import add_mtp_layers
from rehearsal.models.transformer_layers.vision_encoder import (
    add_idle_encoders,
    add_vision_encoder,
    skip_frozen_backward,
)
from rehearsal.models.transformer_layers.vision_shape import VisionInput
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.planning.model_setup.captured_models import build_captured_model
from rehearsal.simulator.planning.model_setup.model_source import ModelSource, resolve_model_source
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.profiles.attention_kernel_limits import AttentionCall
from rehearsal.units import format_count

_ADAPTER_KEYS = {
    "adapter_precision": "LoRA adapters",
    "lora_targets": "LoRA targets",
    "lora_dropout": "LoRA adapters",
    "fused_lora": "fused LoRA layers",
    "modules_to_save": "trained copies of frozen modules",
}
"""The keys that require `lora_rank`, and what each describes."""
FINETUNING_KEYS = (
    "lora_rank",
    *_ADAPTER_KEYS,
    "quantization",
    "double_quantization",
    "quantize_experts",
    "fake_quantization",
)
"""The keys that a frozen copy of the base model does not have."""
FREEZE_KEYS: dict[ModelPart, str] = {
    "encoder": "freeze_vision_encoder",
    "projector": "freeze_projector",
    "language": "freeze_language_model",
}
VISION_KEYS = ("images_per_sample", "image_pixels", "image_tiles", *FREEZE_KEYS.values())
TEXT_ONLY = {"model.load_encoders": False, "model.images_per_sample": None}
"""The overrides that leave only the language model of a multimodal checkpoint."""
_SOURCE_KEYS = ("name", "family", "file", "parameters")
_DIMENSION_KEYS = tuple(
    name
    for name in ModelSection.model_fields
    if name not in {*_SOURCE_KEYS, "mtp_layers", "load_encoders", *FINETUNING_KEYS, *VISION_KEYS}
)


def build_model(
    section: ModelSection, traced_precision: Precision = "bf16", *, is_stacked: bool = False
) -> Model:
    """Build the model of a `[model]` section; equal sections share one object.

    `traced_precision` selects one of the traces of a capture. `is_stacked` says that one tensor
    holds all experts, which changes their adapters and their quantization.

    Raises:
        ValueError: If the name is unknown, the file describes no model, or the dimensions are
            invalid for the model.
    """
    # The source is part of the cache key, because a file may change between calls.
    return _build_model_cached(section, resolve_model_source(section), traced_precision, is_stacked)


@lru_cache(maxsize=256)
def _build_model_cached(
    section: ModelSection, source: ModelSource, precision: Precision, is_stacked: bool
) -> Model:
    """Build the model with its MTP layers, vision encoder, LoRA adapters and quantized weights."""
    if source.is_capture:
        return build_captured_model(section, source, precision)
    model = _build_base_model(section, source)
    model = _add_encoders(model, section)
    if section.mtp_layers:
        if model.shape and model.shape.is_classifier:
            raise ValueError("mtp_layers: a classifier predicts no tokens; remove the key")
        model = add_mtp_layers(model, section.mtp_layers)
    is_stacked |= bool(model.shape and model.shape.modeling and model.shape.modeling.stacks_experts)
    model = _add_adapters(model, section, is_stacked)
    if section.fake_quantization:
        model = add_fake_quantization(model, section.fake_quantization)
    if model.vision:
        model = skip_frozen_backward(model)
    try:
        return _apply_quantization(model, section, source, is_stacked)
    except ConfigError as error:
        plan_key = "file" if section.file else "name"
        raise ValueError(f"{plan_key}: {source.name}: {error}") from None


def find_scaled_dimensions(section: ModelSection) -> Dimensions:
    """Return the dimensions that `parameters` stands for; none if it leaves the model as it is."""
    if section.parameters is None:
        return {}
    return _scale(section, _build_with_overrides(section, resolve_model_source(section), {}))


def find_checkpoint(section: ModelSection) -> str | None:
    """Return the folder or the name of a model's weights; a custom or scaled model has none."""
    if find_scaled_dimensions(section):
        return None
    return (section.file or "").removesuffix("/config.json") or section.name


def name_unscaled_model(section: ModelSection) -> str:
    """Return the name of a section's model without its size, for a title that covers several."""
    return build_model(section.with_derived(parameters=None)).name


def _scale(section: ModelSection, unscaled: Model) -> Dimensions:
    if section.parameters is None:
        return {}
    keeps_tying = section.tied_embeddings is not None
    return scale_dimensions(unscaled, section.parameters, keeps_tying=keeps_tying)


def _build_base_model(section: ModelSection, source: ModelSource) -> Model:
    """Build the base model with the section's dimension overrides, and scale it to its size."""
    unscaled = _build_with_overrides(section, source, {})
    dimensions = _scale(section, unscaled)
    if not (section.parameters and dimensions):
        return unscaled
    model = _build_with_overrides(section, source, dimensions)
    listed = ", ".join(f"{key} = {format_value(value)}" for key, value in dimensions.items())
    name = f"{model.name} scaled to {format_count(section.parameters)}"
    return replace(model, name=name, notes=(*model.notes, listed))


def _build_with_overrides(section: ModelSection, source: ModelSource, scaled: Dimensions) -> Model:
    """Build the base model with the section's dimension overrides, and then with `scaled`."""
    dimensions = {name: getattr(section, name) for name in _DIMENSION_KEYS}
    overrides = {name: value for name, value in dimensions.items() if value is not None} | scaled
    if source.config is None:
        return model_catalogue.create_model(source.name, overrides)
    try:
        model = build_from_config(source.config, overrides, source.name)
    except ValueError as error:
        # The plan set `name`, not `file`, so the error must point at that key.
        if source.repository and str(error).startswith("file: "):
            raise ValueError("name" + str(error).removeprefix("file")) from None
        raise
    return replace(
        model,
        name=source.repository.rpartition("/")[2] or model.name,
        model_type=HfConfig.parse(source.config).get_str("model_type"),
    )


def _add_encoders(model: Model, section: ModelSection) -> Model:
    """Add the encoders that the checkpoint loads, whether or not the samples have images."""
    num_images = section.images_per_sample
    if section.load_encoders is False:
        if num_images:
            raise ValueError("load_encoders: images need the vision encoder; remove the key")
        return model
    encoder = model.shape.vision if model.shape else None
    if num_images or (encoder and num_images == 0):
        model = _add_vision(model, section, num_images or 0)
    elif encoder:  # the other keys of images have no effect
        model = add_vision_encoder(model, VisionInput(encoder, 0, encoder.default_pixels, 0))
    return add_idle_encoders(model)


def _add_vision(model: Model, section: ModelSection, num_images: int) -> Model:
    """Add the vision encoder and the projector, and freeze the parts that are not trained."""
    if model.shape is None or (encoder := model.shape.vision) is None:
        raise ValueError(
            f"images_per_sample: {model.name} has no supported vision encoder; remove the key, or"
            f" use a model of type {', '.join(VISION_MODEL_TYPES)}"
        )
    if section.image_tiles and not encoder.tile_size:
        raise ValueError(f"image_tiles: {model.name} reads images whole; use image_pixels")
    pixels = section.image_pixels or encoder.default_pixels
    vision = VisionInput(encoder, num_images, pixels, section.image_tiles or 0)
    model = add_vision_encoder(model, vision).map_layers(
        lambda layer: freeze_layer(layer) if getattr(section, FREEZE_KEYS[layer.part]) else layer
    )
    if not model.parameters:
        raise ValueError(
            "freeze_language_model: leaves nothing to train; remove it, or train the vision"
            " encoder or the projector on at least one image per sample"
        )
    return model


def _add_adapters(model: Model, section: ModelSection, is_stacked: bool) -> Model:
    """Apply LoRA, if the section sets a rank."""
    if section.lora_rank is None:
        for key, feature in _ADAPTER_KEYS.items():
            if getattr(section, key):
                raise ValueError(f"{key}: {feature} require lora_rank")
        return model
    if section.fused_lora and section.kernels in {"engine", "xla"}:
        raise ValueError(
            f'fused_lora: cannot replace the layers of kernels = "{section.kernels}"; remove it, or'
            ' use kernels = "huggingface"'
        )
    # Under autocast, PEFT's layers for quantized weights do not cast their input to fp32.
    skips_cast = section.adapter_precision == "autocast" and section.quantization in PEFT_FORMATS
    options = LoraOptions(
        kernels=section.kernels,
        precision="base" if skips_cast else section.adapter_precision or "base",
        has_dropout=bool(section.lora_dropout),
        has_fused_layers=section.has_fused_lora,
        modules_to_save=section.modules_to_save or (),
        has_stacked_experts=is_stacked,
    )
    return apply_lora(model, section.lora_rank, section.lora_targets or "all", options)


def _apply_quantization(
    model: Model, section: ModelSection, source: ModelSource, is_stacked: bool
) -> Model:
    """Apply the plan's weight quantization, or else that of the checkpoint."""
    weight_format = section.quantization
    double_quantization = section.double_quantization
    has_adapters = section.lora_rank is not None
    note = ""
    if weight_format is None and (checkpoint := source.checkpoint_quantization):
        note = f"quantization_config ({checkpoint.method}) is "
        if not has_adapters:
            note += "not applied: without lora_rank, unquantized weights are trained"
        elif checkpoint.weight_format is None:
            raise ValueError(
                f"quantization: the {checkpoint.method} format in the quantization_config of"
                f" {source.name} is not modelled; set the closest format, or none"
            )
        elif checkpoint.is_for_inference:
            note += (
                "not applied: the weights are dequantized for training, unless you set"
                f' model.quantization = "{checkpoint.weight_format}"'
            )
        else:
            weight_format = checkpoint.weight_format
            if double_quantization is None:
                double_quantization = checkpoint.is_double_quantized
            note += f"applied: the frozen weights are stored in {weight_format}"
        model = replace(model, notes=(*model.notes, note))
        if weight_format is None:
            model = replace(model, dequantized_from=checkpoint.weight_format or checkpoint.method)
    if double_quantization and weight_format not in BLOCKWISE_4_BIT:
        raise ValueError('double_quantization: requires quantization = "nf4" or "fp4"')
    if weight_format is None or weight_format == "none":
        return model
    if not has_adapters:
        raise ValueError(
            "quantization: quantized weights cannot be trained; set lora_rank"
            " to train LoRA adapters on them"
        )
    if section.fake_quantization:
        raise ValueError(
            f"fake_quantization: the weights are already stored in {weight_format}; remove it, or"
            ' set quantization = "none"'
        )
    has_experts = section.quantize_experts
    if has_experts is None:  # bitsandbytes replaces only `nn.Linear`; Unsloth converts the stacks
        has_experts = not is_stacked or section.kernels == "unsloth"
    options = QuantizationOptions(weight_format, bool(double_quantization), has_experts, is_stacked)
    return quantize_frozen_weights(model, options)


def has_attention(model: Model) -> bool:
    """Return whether any layer has core attention for selective recomputation."""
    return any(map(layer_has_attention, set(model.layers)))


def layer_has_attention(layer: Layer) -> bool:
    """Return whether a layer has core attention for selective recomputation."""
    return any(operator.is_core_attention for operator in layer.operators)


def materializes_attention_scores(model: Model) -> bool:
    """Return whether attention saves its score matrix for the backward pass.

    Otherwise, recomputing only the core attention saves almost no memory, because FlashAttention
    stores only the softmax row sums. Other `recompute_modules` save memory with any kernel.
    """
    return any(
        operator.is_core_attention and not isinstance(operator, FlashAttention)
        for layer in set(model.layers)
        for operator in layer.operators
    )


@lru_cache(maxsize=256)
def list_attention_calls(model: Model) -> tuple[AttentionCall, ...]:
    """Return the distinct calls of a library's fused attention in the language model."""
    calls = []
    for op in _distinct_layer_operators(model):
        if not isinstance(op, FlashAttention) or op.has_own_kernel:
            continue
        head_dims = op.head_dim, op.v_head_dim or op.head_dim
        if op.masked_fraction < 1:
            calls.append(AttentionCall(*head_dims))
        if op.masked_fraction > 0:
            calls.append(AttentionCall(*head_dims, has_mask=True))
    return tuple(dict.fromkeys(calls))


def count_recurrent_heads(model: Model) -> int:
    """Return the heads of Mamba-2 or linear attention that CP splits; 0 without such layers."""
    scans = (op for op in _distinct_layer_operators(model) if isinstance(op, ChunkedScan))
    return gcd(*(scan.recurrence.num_split_heads for scan in scans))


def tp_sharded_dimensions(model: Model) -> dict[str, int]:
    """Return the sizes that the TP size must divide, by plan key or operator name.

    All transformer blocks have the same number of heads.
    """
    # Copy, so that callers cannot modify the cached dictionary.
    return dict(_tp_sharded_dimensions_cached(model))


@lru_cache(maxsize=256)
def _tp_sharded_dimensions_cached(model: Model) -> dict[str, int]:
    operators = _distinct_layer_operators(model)
    is_transformer = any(map(_head_dim, operators))
    sizes: dict[str, int] = {}
    if model.is_captured:
        for recorded_layer in filter(None, (layer.measurements for layer in model.layers)):
            for name, size in recorded_layer.tp_divisible_sizes.items():
                sizes[name] = gcd(sizes.get(name, size), size)
        return sizes
    for operator in operators:
        for name, size in _operator_tp_dimensions(operator, is_transformer=is_transformer).items():
            sizes[name] = gcd(sizes.get(name, size), size)  # blocks may differ
    if "qkv" in sizes and is_transformer:
        sizes["kv_heads"] = _common_kv_heads(model) or sizes["heads"]
    implied_dimensions = _IMPLIED_TP_DIMENSIONS if is_transformer else ()
    return {name: size for name, size in sizes.items() if name not in implied_dimensions}


def _common_kv_heads(model: Model) -> int:
    """Return the greatest common divisor of the blocks' KV heads; 0 if the model has no shape."""
    if (shape := model.shape) is None:
        return 0
    blocks = [*map(shape.block_shape, shape.kinds)] or [shape]
    return gcd(*(block.kv_heads for block in blocks))


# Column-parallel matrices whose sizes follow from the heads, vocabulary and widths.
_IMPLIED_TP_DIMENSIONS = (
    *("qkv", "q", "q up", "kv up", "fc1", "gate up", "shared gate up", "logits"),
    *("state projection", "shared fc1"),
)
_WIDTH_KEY_BY_OPERATOR = {
    **dict.fromkeys(("fc2", "down"), "feed_forward"),
    **dict.fromkeys(("shared fc2", "shared down"), "shared width"),
}


def _head_dim(operator: Operator) -> int:
    """Return the head dimension of a core attention operator, otherwise 0."""
    match operator:
        case BatchedMatmul(is_core_attention=True, name="scores"):
            return operator.inner
        case FlashAttention():
            return operator.head_dim
    return 0


def _operator_tp_dimensions(operator: Operator, *, is_transformer: bool) -> dict[str, int]:
    """Return the size that tensor parallelism shards in one operator, by name."""
    match operator:
        case BatchedMatmul(is_core_attention=True, name="scores"):
            return {"heads": operator.batch}
        case FlashAttention():
            return {"heads": operator.heads}
        case ChunkedScan():
            return {"state heads": operator.recurrence.heads}
        case Embedding(split=Split.VOCABULARY):
            return {"vocabulary": operator.num_embeddings}
        case ExpertLinear(split=Split.ROW):
            return {"expert_feed_forward": operator.in_features}
        case Linear(split=Split.ROW) if is_transformer and operator.name in _WIDTH_KEY_BY_OPERATOR:
            return {_WIDTH_KEY_BY_OPERATOR[operator.name]: operator.in_features}
        case Linear(split=Split.COLUMN):
            return {operator.name: operator.out_features}
    return {}


def _distinct_layer_operators(model: Model) -> list[Operator]:
    # Repeated blocks are one object, so deduplicate by identity.
    layers = {id(layer): layer for layer in model.layers if not layer.is_vision}.values()
    return [operator for layer in layers for operator in layer.operators]
