"""Models by name, and what a plan may change about them.

    build("gpt2", {"layers": 24})
    build("gpt", {"layers": 2, "hidden": 64, "heads": 4, "sequence_length": 128,
                  "vocabulary": 1000})
    build("mine", {"family": "mlp", "widths": [784, 512, 10]})

A name is a published model or a family; a family wants all its dimensions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Literal, get_args

from rehearsal.models.convolutional.joined_norms import with_joined_norms
from rehearsal.models.kernel_names import CELL_KERNELS, NORM_KERNELS, NormKernels
from rehearsal.models.lstm import LstmShape, lstm, with_cells
from rehearsal.models.mlp import mlp
from rehearsal.models.model import Model
from rehearsal.models.networks import NETWORKS
from rehearsal.models.open_weights import OPEN_WEIGHTS
from rehearsal.models.overrides import integer, refuse_unknown, require
from rehearsal.models.published import PUBLISHED
from rehearsal.models.recommendation import with_own_kernel
from rehearsal.models.transformer import Family as TransformerFamily
from rehearsal.models.transformer import transformer
from rehearsal.models.transformer_overrides import free_shape, needed_keys, replaced_shape
from rehearsal.models.transformer_shape import Kernels as TransformerKernels

MLP_KEYS = ("widths",)
LSTM_KEYS = ("layers", "hidden", "sequence_length", "vocabulary")

Family = Literal[TransformerFamily, "mlp", "lstm"]
Kernels = Literal[TransformerKernels, "liger", NormKernels]
"""Whose kernels do what is between products; no network has them all."""
NEEDED_KEYS: Mapping[Family, tuple[str, ...]] = {
    **{family: needed_keys(family) for family in get_args(TransformerFamily)},
    "mlp": MLP_KEYS,
    "lstm": LSTM_KEYS,
}
"""Dimensions without which a model of a family cannot be built."""

FAMILIES = get_args(Family)

_TRANSFORMERS = {record.name: record for record in (*PUBLISHED, *OPEN_WEIGHTS)}


class UnknownModel(ValueError):  # noqa: N818 - the plan names no such model
    """A name that is neither a published model nor a family."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """What a catalogue lists about a model.

    Fields:
        name: as a plan writes it.
        family: such as `gpt`, `mlp` or `convolutional`.
        parameters: trainable parameters, tied weights once [1].
        layers: layers that a pipeline may divide [1].
        tokens_per_sample: sequence length, or 1 for an image [1].
        source: where the dimensions were read.
    """

    name: str
    family: str
    parameters: int
    layers: int
    tokens_per_sample: int
    source: str


def names() -> tuple[str, ...]:
    """Published names that `build` knows; families are in `FAMILIES`."""
    return (*NETWORKS, *_TRANSFORMERS)


def is_published(name: str) -> bool:
    """Whether `build` knows the name, and it is no family."""
    return name in _TRANSFORMERS or name in NETWORKS


def build(name: str, overrides: Mapping[str, object] | None = None) -> Model:
    """Model `name` with some of its dimensions replaced.

    Args:
        name: a published name, a family, or any label beside a `family` override.
        overrides: `TRANSFORMER_KEYS` of `rehearsal.models.transformer_overrides`,
            `MLP_KEYS`, `LSTM_KEYS` or `IMAGE_KEYS`, by name.

    Raises:
        UnknownModel: for a name that nothing matches; it suggests the nearest.
        ValueError: for an override that is not allowed or does not fit.
    """
    changes = dict(overrides or {})
    family = changes.pop("family", name if name in FAMILIES else None)
    if family is not None:
        if is_published(name):
            raise ValueError(f"family: {name} is a catalogue model; remove family")
        return _free(name, family, changes)
    if name in _TRANSFORMERS:
        shape = replaced_shape(name, _TRANSFORMERS[name].shape, changes)
        return transformer(name, shape)
    if name not in NETWORKS:
        raise UnknownModel(_unknown(name))
    network, kernels = NETWORKS[name], changes.pop("kernels", None)
    refuse_unknown(name, changes, allowed=network.overrides)
    model = network.build(**{key: integer(key, changes[key]) for key in changes})
    return model if kernels is None else _with_kernels(model, kernels)


def describe(name: str) -> Description:
    """Catalogue entry of the published model `name`."""
    model = build(name)
    if name in _TRANSFORMERS:
        family: str = _TRANSFORMERS[name].shape.family
        source = _TRANSFORMERS[name].source
    else:
        family, source = model.family, NETWORKS[name].source
    return Description(
        name=name,
        family=family,
        parameters=model.parameters,
        layers=model.num_blocks,
        tokens_per_sample=model.tokens_per_sample,
        source=source,
    )


def _with_kernels(model: Model, kernels: object) -> Model:
    """A network that is no transformer, with the kernels that a plan names."""
    if model.family == "lstm":
        if kernels not in CELL_KERNELS:
            known = ", ".join(CELL_KERNELS)
            raise ValueError(f"kernels: recurrent models support {known}")
        return with_cells(model, kernels)
    if model.family == "recommendation":
        if kernels != "library":
            raise ValueError("kernels: recommendation models support only library")
        return with_own_kernel(model)
    if model.family != "convolutional":
        raise ValueError(f"kernels: does not apply to {model.name}")
    if kernels not in NORM_KERNELS:
        known = ", ".join(NORM_KERNELS)
        raise ValueError(f"kernels: convolutional models support {known}")
    return with_joined_norms(model, kernels)


def _free(name: str, family: object, changes: dict[str, object]) -> Model:
    """A model of `family` whose dimensions are all in `changes`."""
    if family not in FAMILIES:
        raise ValueError(f"family: {family!r} is not one of {', '.join(FAMILIES)}")
    if family == "mlp":
        refuse_unknown("mlp", changes, allowed=MLP_KEYS)
        require("mlp", changes, MLP_KEYS)
        return mlp(_widths(changes["widths"]), name)
    if family == "lstm":
        kernels = changes.pop("kernels", None)
        refuse_unknown("lstm", changes, allowed=LSTM_KEYS)
        require("lstm", changes, LSTM_KEYS)
        layers, hidden, steps, vocabulary = (integer(key, changes[key]) for key in LSTM_KEYS)
        model = lstm(name, LstmShape(layers, hidden, steps, vocabulary))
        return model if kernels is None else _with_kernels(model, kernels)
    return transformer(name, free_shape(str(family), changes))


def _widths(value: object) -> tuple[int, ...]:
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise ValueError(f"widths: {value!r} is not a list such as [784, 512, 10]")  # noqa: TRY004
    return tuple(integer("widths", width) for width in value)


def _unknown(name: str) -> str:
    known = (*names(), *FAMILIES)
    near = get_close_matches(name, known, n=3, cutoff=0.7)
    hint = f"nearest: {', '.join(near)}" if near else f"known: {', '.join(known)}"
    return f"model: unknown model {name!r}; {hint}"
