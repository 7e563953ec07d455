"""Build models by name, with the overrides that a plan allows.

    create_model("gpt2", {"layers": 24})
    create_model("custom", {"family": "mlp", "widths": [784, 512, 10]})

A name is either a published model or a family. A family needs all its dimensions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, get_args

from rehearsal.models.built_in.non_transformer_catalogue import NON_TRANSFORMERS
from rehearsal.models.built_in.open_weight_models import OPEN_WEIGHT_MODELS, OpenWeightModel
from rehearsal.models.built_in.published_transformers import (
    PUBLISHED_TRANSFORMERS,
    PublishedTransformer,
)
from rehearsal.models.convolutional.batch_norm_fusion import (
    NORM_KERNELS,
    NormKernels,
    fuse_batch_norms,
)
from rehearsal.models.model import Model
from rehearsal.models.non_transformers.dlrm import fuse_interaction
from rehearsal.models.non_transformers.lstm import (
    CELL_KERNELS,
    LstmShape,
    apply_lstm_kernels,
    build_lstm,
)
from rehearsal.models.non_transformers.mlp import build_mlp
from rehearsal.models.overrides import (
    build_custom_shape,
    check_allowed_keys,
    check_integer,
    check_required_keys,
    override_shape,
    required_keys,
)
from rehearsal.models.transformer_layers.transformer import build_transformer
from rehearsal.models.transformer_layers.transformer_shape import Kernels as TransformerKernels
from rehearsal.models.transformer_layers.transformer_shape import PatchedKernels
from rehearsal.models.transformer_layers.transformer_traits import Family as TransformerFamily
from rehearsal.parsing.name_matching import suggest_names

MLP_KEYS = ("widths",)
LSTM_KEYS = ("layers", "hidden", "sequence_length", "vocabulary")

Family = Literal[TransformerFamily, "mlp", "lstm"]
Kernels = Literal[TransformerKernels, PatchedKernels, NormKernels]
"""Backends of the non-GEMM kernels. Each model family supports only some."""
REQUIRED_KEYS: Mapping[Family, tuple[str, ...]] = {
    **{family: required_keys(family) for family in get_args(TransformerFamily)},
    "mlp": MLP_KEYS,
    "lstm": LSTM_KEYS,
}
"""The dimensions that a custom model of each family must set."""

FAMILIES = get_args(Family)

_TRANSFORMERS: Mapping[str, PublishedTransformer | OpenWeightModel] = {
    record.name: record for record in PUBLISHED_TRANSFORMERS + OPEN_WEIGHT_MODELS
}


class UnknownModel(ValueError):  # noqa: N818 - the name is public
    """The name is neither a published model nor a family."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelDescription:
    """The name, family and size of a built-in model, with a citation for its dimensions.

    Fields:
        parameters: Trainable parameters, counting tied weights once.
        layers: Blocks that are distributed over pipeline stages.
        tokens_per_sample: Sequence length, or 1 for an image.
        source: Where the dimensions come from.
    """

    name: str
    family: str
    parameters: int
    layers: int
    tokens_per_sample: int
    source: str


def model_names() -> tuple[str, ...]:
    """Return the names of all published models, without the families."""
    return (*NON_TRANSFORMERS, *_TRANSFORMERS)


def get_release_year(name: str) -> int | None:
    """Return when a published transformer was released; None for other models."""
    return _TRANSFORMERS[name].year if name in _TRANSFORMERS else None


def is_builtin_model(name: str) -> bool:
    """Return whether `name` is a published model in the built-in catalogue."""
    return name in _TRANSFORMERS or name in NON_TRANSFORMERS


def create_model(name: str, overrides: Mapping[str, object] | None = None) -> Model:
    """Build the model `name` with some of its dimensions overridden.

    Args:
        name: A published model, a family such as `mlp`, or any label if `overrides` sets `family`.
        overrides: New dimensions by key, such as `{"layers": 24}`.

    Raises:
        UnknownModel: Nothing matches the name. The message suggests close matches.
        ValueError: An override is not allowed or is invalid.
    """
    remaining_overrides = dict(overrides or {})
    family = remaining_overrides.pop("family", name if name in FAMILIES else None)
    if family is not None:
        if is_builtin_model(name):
            raise ValueError(f"family: {name} is a catalogue model; remove family")
        return _build_custom_model(name, family, remaining_overrides)
    if record := _TRANSFORMERS.get(name):
        model = build_transformer(name, override_shape(name, record.shape, remaining_overrides))
        return replace(model, notes=record.notes, model_type=record.model_type)
    if name not in NON_TRANSFORMERS:
        raise UnknownModel(_unknown_model_message(name))
    catalogue_entry = NON_TRANSFORMERS[name]
    kernels = remaining_overrides.pop("kernels", None)
    check_allowed_keys(name, remaining_overrides, allowed=catalogue_entry.allowed_overrides)
    model = catalogue_entry.build(
        **{key: check_integer(key, remaining_overrides[key]) for key in remaining_overrides}
    )
    return model if kernels is None else _apply_kernel_backend(model, kernels)


def describe_model(name: str) -> ModelDescription:
    """Return the catalogue entry of a published model."""
    model = create_model(name)
    if name in _TRANSFORMERS:
        family: str = _TRANSFORMERS[name].shape.family
        source = _TRANSFORMERS[name].source
    else:
        family = model.family
        source = NON_TRANSFORMERS[name].source
    return ModelDescription(
        name=name,
        family=family,
        parameters=model.parameters,
        layers=model.num_blocks,
        tokens_per_sample=model.tokens_per_sample,
        source=source,
    )


def _apply_kernel_backend(model: Model, kernels: object) -> Model:
    """Return a non-transformer model with the kernel backend that the plan selects."""
    if model.family == "lstm":
        if kernels not in CELL_KERNELS:
            supported = ", ".join(CELL_KERNELS)
            raise ValueError(f"kernels: recurrent models support {supported}")
        return apply_lstm_kernels(model, kernels)
    if model.family == "recommendation":
        if kernels != "library":
            raise ValueError("kernels: recommendation models support only library")
        return fuse_interaction(model)
    if model.family != "convolutional":
        raise ValueError(f"kernels: does not apply to {model.name}")
    if kernels not in NORM_KERNELS:
        supported = ", ".join(NORM_KERNELS)
        raise ValueError(f"kernels: convolutional models support {supported}")
    return fuse_batch_norms(model, kernels)


def _build_custom_model(name: str, family: object, overrides: dict[str, object]) -> Model:
    """Build a model of `family` whose dimensions all come from `overrides`."""
    if family not in FAMILIES:
        raise ValueError(f"family: {family!r} is not one of {', '.join(FAMILIES)}")
    if family == "mlp":
        check_allowed_keys("mlp", overrides, allowed=MLP_KEYS)
        check_required_keys("mlp", overrides, MLP_KEYS)
        return build_mlp(_parse_widths(overrides["widths"]), name)
    if family == "lstm":
        kernels = overrides.pop("kernels", None)
        check_allowed_keys("lstm", overrides, allowed=LSTM_KEYS)
        check_required_keys("lstm", overrides, LSTM_KEYS)
        layers, hidden, steps, vocabulary = (
            check_integer(key, overrides[key]) for key in LSTM_KEYS
        )
        model = build_lstm(name, LstmShape(layers, hidden, steps, vocabulary))
        return model if kernels is None else _apply_kernel_backend(model, kernels)
    return build_transformer(name, build_custom_shape(str(family), overrides))


def _parse_widths(value: object) -> tuple[int, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise ValueError(f"widths: {value!r} is not a list such as [784, 512, 10]")  # noqa: TRY004
    return tuple(check_integer("widths", width) for width in value)


def _unknown_model_message(name: str) -> str:
    known_names = (*model_names(), *FAMILIES)
    close_matches = suggest_names(name, known_names)[:3]
    label, names = ("nearest", close_matches) if close_matches else ("known", known_names)
    hint = f"{label}: {', '.join(names)}"
    return f"model: unknown model {name!r}; {hint}"
