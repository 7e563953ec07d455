"""Detect the model type of a `config.json` and build its model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial

from rehearsal.models.huggingface import encoder_decoders, gpt_like, hybrid_models
from rehearsal.models.huggingface.common_keys import ParsedConfig
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.gpt_like import GPT_VARIANTS, parse_gpt_variant
from rehearsal.models.huggingface.implementation_by_model_type import apply_hf_implementation
from rehearsal.models.huggingface.llama_like import LLAMA_VARIANTS, parse_llama_variant
from rehearsal.models.model import Model
from rehearsal.models.non_transformer_catalogue import NON_TRANSFORMERS
from rehearsal.models.overrides import override_shape
from rehearsal.models.transformer import build_transformer
from rehearsal.models.transformer_shape import Task, TransformerShape

_TEXT_CONFIG_KEYS = ("text_config", "llm_config", "language_config", "thinker_config")
_MULTIMODAL_CONFIG_KEYS = ("vision_config", "audio_config")
_VISION_MODEL_KEYS = ("image_size", "num_channels", "patch_size", "backbone")
_HEAD_BY_CLASS_SUFFIX: Mapping[str, tuple[Task, int | None]] = {
    "ForSequenceClassification": ("sequence-classification", None),
    "ForTokenClassification": ("token-classification", None),
    "ForQuestionAnswering": ("token-classification", 2),
    "ForMultipleChoice": ("sequence-classification", 1),
}
"""The task of a model class, and its number of outputs if the config does not set it."""
_CLASS_SUFFIXES = (
    *("ForCausalLM", "LMHeadModel", "ForPreTraining", "ForMaskedLM", "Model"),
    *_HEAD_BY_CLASS_SUFFIX,
)
_MTP_KEYS = ("num_nextn_predict_layers", "mtp_num_hidden_layers")
_TIED_EMBEDDINGS_KEY = "tie_word_embeddings"  # set at the top level
_PARSERS: Mapping[str, Callable[[HfConfig], ParsedConfig]] = {
    "bert": gpt_like.parse_bert,
    "camembert": gpt_like.parse_roberta,
    "distilbert": gpt_like.parse_distilbert,
    "roberta": gpt_like.parse_roberta,
    "xlm-roberta": gpt_like.parse_roberta,
    "falcon": gpt_like.parse_falcon,
    "gpt2": gpt_like.parse_gpt2,
    "gpt_neox": gpt_like.parse_gpt_neox,
    "openai-gpt": gpt_like.parse_openai_gpt,
    "opt": gpt_like.parse_opt,
    "phi": gpt_like.parse_phi,
    # Later entries override these for the variants that need their own parser.
    **{name: partial(parse_llama_variant, name) for name in LLAMA_VARIANTS},
    **{name: partial(parse_gpt_variant, name) for name in GPT_VARIANTS},
    **{name: partial(encoder_decoders.parse_bart, name) for name in encoder_decoders.BART_VARIANTS},
    **dict.fromkeys(("t5", "mt5", "umt5", "switch_transformers"), encoder_decoders.parse_t5),
    "deepseek_v4": hybrid_models.parse_deepseek_v4,
    "gemma4": hybrid_models.parse_gemma4,
    "kimi_linear": hybrid_models.parse_kimi_linear,
    "mamba": hybrid_models.parse_mamba,
    "mamba2": hybrid_models.parse_mamba2,
    "mimo_v2_flash": hybrid_models.parse_mimo_v2,
    "nemotron-nas": hybrid_models.parse_nemotron_nas,
    "nemotron_h": hybrid_models.parse_nemotron_h,
}
MODEL_TYPES = tuple(sorted(_PARSERS))
_CAPTURE_HINT = (
    "record the model with `simulate capture CONFIG --out model.json` and name that file instead"
)
_MODEL_TYPE_ALIASES = {
    "RefinedWeb": "falcon",
    "RefinedWebModel": "falcon",
    "falcon_mamba": "mamba",
    "glm4_moe_lite": "deepseek_v3",
    "kimi_k3": "kimi_linear",
    "qwen2_5": "qwen2",
    "step3p7": "step3p5",
}
"""Model types that have the same architecture as a supported type."""


def build_from_config(
    text: str, overrides: Mapping[str, object] | None = None, file_name: str = "the file"
) -> Model:
    """Build the model that the text of a `config.json` describes.

    Args:
        overrides: Values of `TRANSFORMER_KEYS`. They must include the sequence length, unless the
            config fixes it.

    Raises:
        ValueError: The message starts with `file`, or with the invalid override's key.
    """
    try:
        root_config = HfConfig.parse(text)
        config = _language_model_config(root_config)
        model_type = _require_model_type(config)
        parsed = _PARSERS[model_type](config)
        shape = apply_hf_implementation(parsed.shape, model_type, config)
        parsed = parsed._replace(shape=_with_head_of_class(shape, root_config))
        notes = [*_iter_unmodelled_notes(root_config, config)]
        if shape.has_encoder and _find_classification_head(root_config):
            notes.append("the classifier of an encoder-decoder is modelled as an LM head")
    except ValueError as error:
        raise ValueError(f"file: {file_name}: {error}") from None
    all_overrides = dict(overrides or {})
    if "sequence_length" not in all_overrides:
        if not parsed.shape.positions:
            raise ValueError(
                f"sequence_length: is required, because {file_name} does not set a"
                f" training length; use at most {parsed.max_positions} tokens"
            )
        all_overrides["sequence_length"] = parsed.max_positions
    name = _model_name(config)
    shape = override_shape(name, parsed.shape, all_overrides)
    if shape.has_encoder and not shape.decoder_length:
        seq_len = shape.sequence_length
        notes.append(f"each sample has {seq_len} encoder tokens and as many decoder tokens")
    return replace(build_transformer(name, shape), notes=tuple(notes))


def _find_classification_head(config: HfConfig) -> tuple[Task, int | None] | None:
    classes = _architecture_classes(config)
    heads = _HEAD_BY_CLASS_SUFFIX.items()
    return next((head for name in classes for suffix, head in heads if name.endswith(suffix)), None)


def _with_head_of_class(shape: TransformerShape, config: HfConfig) -> TransformerShape:
    """Return the shape with the classification head that `architectures` names, if any."""
    head = _find_classification_head(config)
    if head is None or shape.has_encoder:
        return shape
    task, num_labels = head
    num_named_labels = len(config.get_subconfig("id2label").content)
    num_labels = num_labels or num_named_labels or config.get_int("num_labels", shape.num_labels)
    return replace(shape, task=task, num_labels=num_labels)


def _iter_unmodelled_notes(root_config: HfConfig, config: HfConfig) -> Iterator[str]:
    """Yield a note for each setting that affects cost but is not modelled."""
    multimodal_keys = [
        key for key in _MULTIMODAL_CONFIG_KEYS if root_config.get_subconfig(key).content
    ]
    if multimodal_keys:
        yield f"{' and '.join(multimodal_keys)} not modelled: only the language model is counted"
    for key in _MTP_KEYS:
        if num_mtp_layers := config.get_int(key, 0, minimum=0):
            yield f"{key} = {num_mtp_layers} is not applied: set mtp_layers to train them"


def _model_name(config: HfConfig) -> str:
    """Return the last component of the model's path, or else its type."""
    path = config.get_str("_name_or_path").rstrip("/")
    return path.rpartition("/")[2] or _require_model_type(config)


def _language_model_config(config: HfConfig) -> HfConfig:
    """Return the language model's sub-config of a multimodal model."""
    subconfigs = map(config.get_subconfig, _TEXT_CONFIG_KEYS)
    text_config = next((subconfig for subconfig in subconfigs if subconfig.content), None)
    if text_config is None or "hidden_size" in config.content:
        return config
    inherited_keys = ("model_type", "architectures")
    tied = {_TIED_EMBEDDINGS_KEY: config.content.get(_TIED_EMBEDDINGS_KEY)}
    tied_override = {key: value for key, value in tied.items() if value is not None}
    inherited = {name: config.content.get(name) for name in inherited_keys}
    return text_config.with_defaults(inherited).with_values(tied_override)


def _require_model_type(config: HfConfig) -> str:
    """Return the supported model type, or raise a `ConfigError` with advice."""
    if (model_type := _detect_model_type(config)) is not None:
        return model_type
    declared_type = config.get_str("model_type") or ", ".join(_architecture_classes(config))
    supported = ", ".join(MODEL_TYPES)
    if catalogue_name := _find_in_catalogue(config):
        raise ConfigError(
            f'describes {catalogue_name}; set name = "{catalogue_name}" instead of file'
        )
    if not declared_type:
        raise ConfigError(f"model_type: is missing; {_CAPTURE_HINT}; supported: {supported}")
    if any(key in config.content for key in _VISION_MODEL_KEYS):
        raise ConfigError(
            f"model_type: {declared_type[:40]!r} is a vision model, whose config files are"
            f" not read directly; {_CAPTURE_HINT}, or choose one from `simulate list models`"
        )
    raise ConfigError(
        f"model_type: {declared_type[:40]!r} is not supported; {_CAPTURE_HINT}, set its"
        f' dimensions with family = "llama" or "gpt", or use the closest of {supported}'
    )


def _find_in_catalogue(config: HfConfig) -> str | None:
    """Return the name of the built-in non-transformer model that the config describes."""
    names = config.get_str("architecture"), config.get_str("_name_or_path"), _resnet_name(config)
    return _first_match(names, NON_TRANSFORMERS)


def _resnet_name(config: HfConfig) -> str:
    """Return the name of a ResNet from the depths in its config."""
    if config.get_str("model_type") != "resnet":
        return ""
    convs_per_block = 2 if config.get_str("layer_type") == "basic" else 3
    return f"resnet{convs_per_block * sum(config.get_int_list('depths')) + 2}"


def _detect_model_type(config: HfConfig) -> str | None:
    name = config.get_str("model_type").replace("_text", "").replace("_vl", "")
    candidates = [_MODEL_TYPE_ALIASES.get(name, name)]
    for name in _architecture_classes(config):
        suffix = next(filter(name.endswith, _CLASS_SUFFIXES), "")
        candidates.append(name.removesuffix(suffix))
    return _first_match(candidates, _PARSERS)


def _first_match(candidates: Iterable[str], names: Iterable[str]) -> str | None:
    """Return the name that the earliest candidate spells, ignoring case and separators."""
    name_by_key = {_normalise_name(name): name for name in names}
    return next(filter(None, map(name_by_key.get, map(_normalise_name, candidates))), None)


def _architecture_classes(config: HfConfig) -> list[str]:
    classes = config.content.get("architectures")
    return [str(name) for name in classes] if isinstance(classes, list) else []


def _normalise_name(name: str) -> str:
    return name.lower().replace("_", "").replace("-", "")
