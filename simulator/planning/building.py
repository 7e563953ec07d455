"""Builds the model that a plan names, with the plan's overrides applied."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from math import gcd

from rehearsal.models import catalogue as networks
from rehearsal.models.adapters import with_adapters
from rehearsal.models.convolutional.joined_norms import (
    with_joined_norms,
    with_norms_in_convolutions,
)
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.huggingface import build_from_config
from rehearsal.models.huggingface.values import ConfigError, ConfigValues
from rehearsal.models.lstm import with_cells
from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer, Model
from rehearsal.models.multi_token import with_mtp_layers
from rehearsal.models.operators import BatchedProduct, Embedding, Linear, Operator, Split
from rehearsal.models.quantization import BLOCKWISE_4_BIT, with_quantized_weights
from rehearsal.models.recurrence import ChunkedScan
from rehearsal.simulator.planning.captures import model_of_capture, traced_precision
from rehearsal.simulator.planning.model_source import ModelSource, model_source
from rehearsal.simulator.planning.tables.index import ModelSection, TrainingSection
from rehearsal.topologies import catalogue

_LORA_KEYS = ("adapter_matrices", "quantization", "double_quantization")
_DIMENSIONS = tuple(
    name
    for name in ModelSection.model_fields
    if name not in {"name", "family", "file", "mtp_layers", "adapter_rank", *_LORA_KEYS}
)


def build_model(section: ModelSection) -> Model:
    """Network of a plan; equal sections share one object.

    Raises:
        ValueError: an unknown name, a file that describes no network, or dimensions
            that no such network has.
    """
    return _built(section, model_source(section))


@lru_cache(maxsize=256)
def _built(section: ModelSection, source: ModelSource) -> Model:
    """Network of a section, with its adapters and quantized weights."""
    if source.is_capture:
        return model_of_capture(section, source)
    model = _whole(section, source)
    if section.mtp_layers:
        model = with_mtp_layers(model, section.mtp_layers)
    if section.adapter_rank is not None:
        model = with_adapters(
            model,
            section.adapter_rank,
            section.adapter_matrices or "all",
            is_compiled=section.kernels == "compiled",
            is_fused=section.kernels == "engine",
        )
    elif section.adapter_matrices is not None:
        raise ValueError("adapter_matrices: LoRA targets require adapter_rank (lora_rank)")
    try:
        return _quantized(model, section, source)
    except ConfigError as error:
        key = "file" if section.file else "name"
        raise ValueError(f"{key}: {source.name}: {error}") from None


def _whole(section: ModelSection, source: ModelSource) -> Model:
    """The base model, with the section's dimensions."""
    dimensions = {name: getattr(section, name) for name in _DIMENSIONS}
    given = {name: value for name, value in dimensions.items() if value is not None}
    if source.config is None:
        return networks.build(source.name, given)
    try:
        model = build_from_config(source.config, given, source.name)
    except ValueError as error:
        if source.repository and str(error).startswith("file: "):
            raise ValueError("name" + str(error).removeprefix("file")) from None
        raise
    return replace(
        model,
        name=source.repository.rpartition("/")[2] or model.name,
        model_type=ConfigValues.parse(source.config).text("model_type"),
    )


def _quantized(model: Model, section: ModelSection, source: ModelSource) -> Model:
    """The model with the plan's quantization, or else with its checkpoint's."""
    stored, is_double = section.quantization, section.double_quantization
    has_adapters, note = section.adapter_rank is not None, ""
    if stored is None and (saved := source.stored):
        note = f"quantization_config ({saved.method}) is "
        if not has_adapters:
            note += "not applied: without lora_rank, unquantized weights are trained"
        elif saved.stored is None:
            raise ValueError(
                f"quantization: the {saved.method} format in the quantization_config of"
                f" {source.name} is not modelled; set the closest format, or none"
            )
        elif saved.is_for_inference:
            note += (
                "not applied: the weights are dequantized for training, unless you set"
                f' model.quantization = "{saved.stored}"'
            )
        else:
            stored = saved.stored
            is_double = saved.is_double if is_double is None else is_double
            note += f"applied: the frozen weights are stored in {stored}"
        model = replace(model, notes=(*model.notes, note))
    if is_double and stored not in BLOCKWISE_4_BIT:
        raise ValueError('double_quantization: requires quantization = "nf4" or "fp4"')
    if stored is None or stored == "none":
        return model
    if not has_adapters:
        raise ValueError(
            "quantization: quantized weights cannot be trained; set adapter_rank"
            " (lora_rank) to train LoRA adapters on them"
        )
    return with_quantized_weights(model, stored, is_double=bool(is_double))


def with_usual_kernels(
    model: Model, section: ModelSection, training: TrainingSection, device: str, stages: int
) -> Model:
    """A network with the kernels that are usual on a device, where a plan names none.

    Of joined normalisations, cuDNN has those for 16-bit numbers, and TensorFlow and
    NVIDIA's MXNet use them. PyTorch does not, unless it compiles. Compilers of TPUs and
    Gaudi do it for all. A stack of recurrent layers is run by cuDNN on a GPU.
    """
    if model.is_captured:
        precision = traced_precision(training)
        return model_of_capture(section, model_source(section), precision)
    if model.family == "lstm" and section.kernels is None:
        named = catalogue.device(device)
        is_gpu = not (named.is_processor or named.has_compiler)
        return with_cells(model, None, stages) if is_gpu else model
    if model.family != "convolutional":
        return model
    if section.kernels in {None, "compiled"} and catalogue.device(device).has_compiler:
        if section.kernels is None:
            model = with_joined_norms(model, "compiled")
        return with_norms_in_convolutions(model)
    if (
        section.kernels is not None
        or training.framework == "torch"
        or training.precision not in {"fp16", "bf16"}
    ):
        return model
    return with_joined_norms(model, "fused-norm")


def has_attention(model: Model) -> bool:
    """Whether selective recomputation has anything to drop."""
    return any(map(layer_has_attention, set(model.layers)))


def layer_has_attention(layer: Layer) -> bool:
    """Whether selective recomputation has anything to drop in a layer."""
    return any(operator.is_core_attention for operator in layer.operators)


def stores_scores(model: Model) -> bool:
    """Whether attention stores scores, without which selective recomputation is idle.

    Flash attention has sums of rows only to drop.
    """
    return any(
        operator.is_core_attention and not isinstance(operator, FlashAttention)
        for layer in set(model.layers)
        for operator in layer.operators
    )


def divided(model: Model) -> dict[str, int]:
    """Counts that tensor parallelism divides in `model`, by plan key or name.

    The heads are those of the first block; all blocks have equally many.
    """
    return dict(_divided(model))


@lru_cache(maxsize=256)
def _divided(model: Model) -> dict[str, int]:
    operators = _operators(model)
    is_transformer = any(map(_head_width, operators))
    counts: dict[str, int] = {}
    if model.is_captured:
        for recorded in filter(None, (layer.recorded for layer in model.layers)):
            for name, count in recorded.divisors.items():
                counts[name] = gcd(counts.get(name, count), count)
        return counts
    for operator in operators:
        for name, count in _division(operator, is_transformer=is_transformer).items():
            counts[name] = gcd(counts.get(name, count), count)  # blocks may differ
    if "qkv" in counts and is_transformer:
        counts["kv_heads"] = gcd(*map(_kv_heads, operators)) or _packed(operators, counts)
    following = _FOLLOWING if is_transformer else ()
    return {name: count for name, count in counts.items() if name not in following}


def _kv_heads(operator: Operator) -> int:
    """Heads of keys and values in a flash kernel, else 0."""
    if not isinstance(operator, FlashAttention):
        return 0
    return operator.kv_heads or operator.heads


def _packed(operators: list[Operator], counts: dict[str, int]) -> int:
    """Heads of keys and values in the columns of `qkv`, beside `heads` queries."""
    head = next(filter(None, map(_head_width, operators)))
    return (counts["qkv"] - counts["heads"] * head) // (2 * head)


# Column-split matrices of a transformer; heads, vocabulary and widths divide them.
_FOLLOWING = (
    *("qkv", "q", "q up", "kv up", "fc1", "gate up", "shared gate up", "logits"),
    *("state projection", "shared fc1"),
)
_WIDTHS = {"fc2": "feed_forward", "down": "feed_forward", "shared down": "shared width"}
_WIDTHS["shared fc2"] = "shared width"


def _head_width(operator: Operator) -> int:
    """Features of a head where `operator` is core attention, else 0."""
    match operator:
        case BatchedProduct(is_core_attention=True, name="scores"):
            return operator.inner
        case FlashAttention():
            return operator.width
    return 0


def _division(operator: Operator, *, is_transformer: bool) -> dict[str, int]:
    """Count that tensor parallelism divides in one operator, by name."""
    match operator:
        case BatchedProduct(is_core_attention=True, name="scores"):
            return {"heads": operator.batch}
        case FlashAttention():
            return {"heads": operator.heads}
        case ChunkedScan():
            return {"state heads": operator.recurrence.heads}
        case Embedding(split=Split.VOCABULARY):
            return {"vocabulary": operator.entries}
        case ExpertLinear(split=Split.ROW):
            return {"expert_feed_forward": operator.inner}
        case Linear(split=Split.ROW) if is_transformer and operator.name in _WIDTHS:
            return {_WIDTHS[operator.name]: operator.inner}
        case Linear(split=Split.COLUMN):
            return {operator.name: operator.columns}
    return {}


def _operators(model: Model) -> list[Operator]:
    """Operators of the distinct layers of `model`."""
    layers = {id(layer): layer for layer in model.layers}.values()
    return [operator for layer in layers for operator in layer.operators]
