"""Import a model from the `config.json` and the trainable parameter count in a job's log."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from rehearsal.models import catalogue
from rehearsal.models.built_in.hf_model_ids import (
    catalogue_name,
    catalogue_shapes,
    guess_catalogue_name,
)
from rehearsal.models.built_in.stored_formats import find_stored_format
from rehearsal.models.huggingface.config_parser import build_from_config
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    LORA_RANK_OPTIONS,
    LORA_TARGET_OPTIONS,
)
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import ASK_MODEL, ASK_TRAINED_WEIGHTS
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.logs.printed_job import PrintedJob
from rehearsal.simulator.planning.model_setup.model_source import resolve_model_source
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.units import Ratio

_PARAMETER_TOLERANCE: Ratio = 0.001
_MIN_TRAINABLE_FRACTION: Ratio = 0.9  # not 1, as logs count tied embeddings differently
_PROBE_LENGTH = 8
_NOTE = "from the config that the job printed"
_DIMENSION_KEYS = ("family", "layers", "hidden", "heads", "kv_heads", "feed_forward", "vocabulary")
_EXPERT_KEYS = ("experts", "top_k", "expert_feed_forward", "dense_layers")
_OPTIONAL_KEYS = ("shared_experts", "head_dim", "tied_embeddings")
_ATTENTION = ("q_proj", "k_proj", "v_proj", "o_proj")
_COMMON_LORA_TARGETS = (
    (*_ATTENTION, "gate_proj", "up_proj", "down_proj"),
    ("q_proj", "v_proj"),
    _ATTENTION,
    _ATTENTION[:3],
)


def read_printed_model(config: Mapping[str, Any], name: str, builder: PlanBuilder) -> bool:
    """Set the plan's model from a printed config; return False if a plan cannot express it.

    Args:
        name: The checkpoint's id or path. It breaks ties between catalogue models of equal shape.
    """
    try:
        model = build_from_config(
            json.dumps(config, default=str), {"sequence_length": _PROBE_LENGTH}
        )
    except (ValueError, TypeError) as error:
        if config:
            builder.warn("the printed model config is not used", str(error).rpartition("file: ")[2])
        return False
    shape = model.shape
    if shape is None:
        return False
    if _set_catalogue_model(shape, name, builder):
        return True

    # Any other model is described by its family and dimensions, which cannot express these layers.
    if shape.kinds or shape.latent or shape.recurrence or shape.has_encoder:
        return False
    dimensions: dict[str, Any] = {key: getattr(shape, key) for key in _DIMENSION_KEYS}
    dimensions["tied_embeddings"] = shape.tied
    if shape.heads * shape.head_dim != shape.hidden:
        dimensions["head_dim"] = shape.head_dim
    if experts := shape.experts:
        dimensions |= {key: getattr(experts, key) for key in _EXPERT_KEYS}
        dimensions["shared_experts"] = experts.shared_ffn_hidden // experts.expert_feed_forward
    for key, value in dimensions.items():
        builder.set(f"model.{key}", value, _NOTE if key == "family" else "")

    # The dimensions may miss a feature of the model, which then shows in the parameter count.
    _, num_parameters = _build_shape_and_count(builder, shape.positions) or (None, 0)
    setting = f"model_type = {abbreviate(config.get('model_type'))}"
    if abs(num_parameters / model.parameters - 1) > _PARAMETER_TOLERANCE:
        builder.ask(setting, ASK_MODEL)
    elif shape.window:
        reason = f"modelled as a plain {shape.family} model; use --set model.file=config.json"
        builder.warn(setting, reason)
    return True


def _set_catalogue_model(shape: TransformerShape, name: str, builder: PlanBuilder) -> bool:
    """Set the plan's model to a catalogue model of this shape; return whether one was found."""
    shapes = catalogue_shapes()
    preferred_names = list(filter(None, (catalogue_name(name), guess_catalogue_name(name))))
    for candidate in (*preferred_names, *shapes):
        known = shapes.get(candidate)
        if not known or _get_dimensions(known) != _get_dimensions(shape):
            continue
        # Other architectures have the same sizes, as GPT-Neo has those of GPT-2.
        if candidate in preferred_names or _get_traits(known) == _get_traits(shape):
            # Only the repository id tells the format of the weights.
            is_quantized = candidate == catalogue_name(name) and find_stored_format(name)
            builder.set("model.name", name if is_quantized else candidate, _NOTE)
            if known.vocabulary != shape.vocabulary:
                builder.set("model.vocabulary", shape.vocabulary)
            if known.tied != shape.tied:
                builder.set("model.tied_embeddings", shape.tied)
            return True
    return False


def _get_dimensions(shape: TransformerShape) -> tuple[object, ...]:
    experts = shape.experts
    feed_forward = (experts.experts, experts.expert_feed_forward) if experts else shape.feed_forward
    return shape.family, shape.layers, shape.hidden, shape.heads, shape.kv_heads, feed_forward


def _get_traits(shape: TransformerShape) -> tuple[object, ...]:
    return shape.window, shape.head_dim, shape.traits.qkv_bias, shape.traits.has_head_norms


def guess_lora_from_count(
    settings: TrackedSettings, printed: PrintedJob, builder: PlanBuilder
) -> None:
    """Infer LoRA, its rank and its targets from the number of trainable parameters."""
    count = printed.trainable_parameters
    values = settings.values
    if not count or builder.has_user_model or (sizes := _build_shape_and_count(builder)) is None:
        return
    shape, num_parameters = sizes
    if count >= _MIN_TRAINABLE_FRACTION * num_parameters:
        values.setdefault("use_lora", False)
        return
    if settings.get_int(*LORA_RANK_OPTIONS):
        return
    widths = _count_lora_parameters_per_rank(shape)
    stated_targets = tuple(settings.get_list(*LORA_TARGET_OPTIONS))
    has_targets = bool(stated_targets) and widths.keys() >= set(stated_targets)
    remark = f"it gives the {count:,} trainable parameters that the job printed"
    candidate_targets = (stated_targets,) if has_targets else _COMMON_LORA_TARGETS
    solutions = []
    for targets in candidate_targets:
        parameters_per_rank = shape.layers * sum(widths[name] for name in targets)
        if count % parameters_per_rank == 0:
            solutions.append((count // parameters_per_rank, targets))
    if solutions:
        # Prefer a rank that is a power of two, as most are.
        rank, targets = min(solutions, key=lambda pair: pair[0].bit_count() > 1)
        if has_targets:
            builder.set("model.lora_rank", rank, remark)
        else:
            builder.guess("model.lora_rank", rank, remark)
        builder.guess("model.lora_targets", list(targets), remark)
        values["use_lora"] = True
    else:
        builder.ask(f"trainable = {count:,} of {num_parameters:,} parameters", ASK_TRAINED_WEIGHTS)


def _build_shape_and_count(
    builder: PlanBuilder, length: int = 0
) -> tuple[TransformerShape, int] | None:
    """Return the shape and parameter count of the plan's model so far, if it is a transformer."""
    section = builder.to_mapping().get("model", {})
    keys = ("name", "file", *_DIMENSION_KEYS, *_EXPERT_KEYS, *_OPTIONAL_KEYS)
    dimensions = {key: section[key] for key in keys if key in section}
    if not dimensions.keys() & {"name", "file", "family"}:
        return None
    try:
        source = resolve_model_source(ModelSection(**dimensions))
        overrides = {k: v for k, v in dimensions.items() if k not in {"name", "file"}}
        # The length changes the parameter count of GPT and BERT, which learn position embeddings.
        overrides["sequence_length"] = length or _PROBE_LENGTH
        if source.config is None:
            model = catalogue.create_model(source.name, overrides)
        else:
            model = build_from_config(source.config, overrides)
    except ValueError:
        return None
    return (model.shape, model.parameters) if model.shape else None


def _count_lora_parameters_per_rank(shape: TransformerShape) -> dict[str, int]:
    """Return the parameters that each unit of LoRA rank adds to each matrix."""
    query = shape.hidden + shape.heads * shape.head_dim
    key = shape.hidden + shape.kv_heads * shape.head_dim
    mlp = dict.fromkeys(("gate_proj", "up_proj", "down_proj"), shape.hidden + shape.feed_forward)
    return {"q_proj": query, "o_proj": query, "k_proj": key, "v_proj": key, **mlp}
