"""A transformer from the text of a `config.json`, as Hugging Face keeps it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial

from rehearsal.models.huggingface import encoder_decoders, hybrids, kimi, plain, searched
from rehearsal.models.huggingface.draft import Draft
from rehearsal.models.huggingface.gpt_kin import GPT_KIN, gpt_kin
from rehearsal.models.huggingface.modeling_types import with_modeling
from rehearsal.models.huggingface.rows import ROWS, of_row
from rehearsal.models.huggingface.values import ConfigError, ConfigValues
from rehearsal.models.model import Model
from rehearsal.models.networks import NETWORKS
from rehearsal.models.transformer import transformer
from rehearsal.models.transformer_overrides import replaced_shape
from rehearsal.models.transformer_shape import TransformerShape

_CLASSES = ("ForCausalLM", "LMHeadModel", "ForPreTraining", "ForMaskedLM", "Model")
_PARTS = ("text_config", "llm_config", "language_config", "thinker_config")
_SEEING = ("vision_config", "audio_config")
_OF_IMAGES = ("image_size", "num_channels", "patch_size", "backbone")
_OTHER_HEADS = ("Classification", "QuestionAnswering", "MultipleChoice")
_FURTHER = ("num_nextn_predict_layers", "mtp_num_hidden_layers")
_TIED = "tie_word_embeddings"  # which stands beside the parts
_READERS: Mapping[str, Callable[[ConfigValues], Draft]] = {
    "bert": plain.bert,
    "camembert": plain.roberta,
    "distilbert": plain.distilbert,
    "roberta": plain.roberta,
    "xlm-roberta": plain.roberta,
    "falcon": plain.falcon,
    "gpt2": plain.gpt2,
    "gpt_neox": plain.gpt_neox,
    "openai-gpt": plain.openai_gpt,
    "opt": plain.opt,
    "phi": plain.phi,
    **{name: partial(of_row, name) for name in ROWS},
    **{name: partial(gpt_kin, name) for name in GPT_KIN},
    **{name: partial(encoder_decoders.bart, name) for name in encoder_decoders.BART_KIN},
    **dict.fromkeys(("t5", "mt5", "umt5", "switch_transformers"), encoder_decoders.t5),
    "deepseek_v4": hybrids.deepseek_v4,
    "gemma4": hybrids.gemma4,
    "kimi_linear": kimi.kimi_linear,
    "mamba": hybrids.mamba,
    "mamba2": hybrids.mamba2,
    "mimo_v2_flash": hybrids.mimo_v2,
    "nemotron-nas": searched.nemotron_nas,
    "nemotron_h": hybrids.nemotron_h,
}
MODEL_TYPES = tuple(sorted(_READERS))
_CAPTURE = (
    "record the model with `simulate capture CONFIG --out model.json` and name that file instead"
)
_OTHER_NAMES = {
    "RefinedWeb": "falcon",
    "RefinedWebModel": "falcon",
    "falcon_mamba": "mamba",
    "kimi_k3": "kimi_linear",
    "qwen2_5": "qwen2",
    "step3p7": "step3p5",
}
"""Types of which another is the same network."""


def build_from_config(
    text: str, overrides: Mapping[str, object] | None = None, source: str = "the file"
) -> Model:
    """Network that a `config.json` describes, some dimensions replaced.

    Args:
        text: of the file.
        overrides: `TRANSFORMER_KEYS` of `rehearsal.models.transformer_overrides`, by
            name. The sequence length has to be among them, unless the file fixes it.
        source: what messages call the file.

    Raises:
        ValueError: its message begins with `file` where the file is wrong, and with
            the key of an override that is.
    """
    try:
        whole = ConfigValues.parse(text)
        values = _language_part(whole)
        model_type = _model_type(values)
        draft = _READERS[model_type](values)
        draft = draft._replace(shape=with_modeling(draft.shape, model_type, values))
    except ValueError as error:
        raise ValueError(f"file: {source}: {error}") from None
    changes = dict(overrides or {})
    if "sequence_length" not in changes:
        if not draft.shape.positions:
            raise ValueError(
                f"sequence_length: is required, because {source} does not set a"
                f" training length; use at most {draft.longest} tokens"
            )
        changes["sequence_length"] = draft.longest
    name = _name(values)
    shape = replaced_shape(name, draft.shape, changes)
    notes = [*_notes(whole, values), *_lengths(shape)]
    return replace(transformer(name, shape), notes=tuple(notes))


def _lengths(shape: TransformerShape) -> Iterator[str]:
    if shape.has_encoder and not shape.decoder_length:
        tokens = shape.sequence_length
        yield f"each sample has {tokens} encoder tokens and as many decoder tokens"


def _notes(whole: ConfigValues, values: ConfigValues) -> Iterator[str]:
    """What a file says that changes the cost of training and is not modelled.

    Args:
        whole: values of the file.
        values: of the part that writes text.
    """
    seen = [key for key in _SEEING if whole.part(key).content]
    if seen:
        yield f"{' and '.join(seen)} not modelled: only the language model is counted"
    if other := [name for name in _classes(values) if name.endswith(_OTHER_HEADS)]:
        yield f"{other[0]}: modelled with a language-modelling head instead of its own"
    for key in _FURTHER:
        if number := values.integer(key, 0, least=0):
            yield f"{key} = {number} is not applied: set mtp_layers to train them"


def _name(values: ConfigValues) -> str:
    """The last part of the network's own name, or its type."""
    path = values.text("_name_or_path").rstrip("/")
    return path.rpartition("/")[2] or _model_type(values)


def _language_part(values: ConfigValues) -> ConfigValues:
    """The part that writes text, where a network also looks at pictures."""
    inner = next((values.part(key) for key in _PARTS if values.part(key).content), None)
    if inner is None or "hidden_size" in values.content:
        return values
    names = ("model_type", "architectures")
    tied = {_TIED: values.content.get(_TIED)}
    over = {key: value for key, value in tied.items() if value is not None}
    outer = {name: values.content.get(name) for name in names}
    return inner.over(outer).changed(over)


def _model_type(values: ConfigValues) -> str:
    """Type of `model_type`, or of the class that is named."""
    if (known := _known_type(values)) is not None:
        return known
    given = values.text("model_type") or ", ".join(_classes(values))
    known = ", ".join(MODEL_TYPES)
    if own := _in_catalogue(values):
        raise ConfigError(f'describes {own}; set name = "{own}" instead of file')
    if not given:
        raise ConfigError(f"model_type: is missing; {_CAPTURE}; supported: {known}")
    if any(key in values.content for key in _OF_IMAGES):
        raise ConfigError(
            f"model_type: {given[:40]!r} is a vision model, whose config files are"
            f" not read directly; {_CAPTURE}, or choose one from `simulate list models`"
        )
    raise ConfigError(
        f"model_type: {given[:40]!r} is not supported; {_CAPTURE}, set its"
        f' dimensions with family = "llama" or "gpt", or use the closest of {known}'
    )


def _in_catalogue(values: ConfigValues) -> str | None:
    """Name of a published network that a file without its dimensions is of."""
    named = (values.text("architecture"), values.text("_name_or_path"), _resnet(values))
    known = {_folded(name): name for name in NETWORKS}
    return next((known[_folded(n)] for n in named if _folded(n) in known), None)


def _resnet(values: ConfigValues) -> str:
    """A ResNet by its depths, as its files give them."""
    if values.text("model_type") != "resnet":
        return ""
    per_block = 2 if values.text("layer_type") == "basic" else 3
    return f"resnet{per_block * sum(values.numbers('depths')) + 2}"


def _known_type(values: ConfigValues) -> str | None:
    known = {_folded(name): name for name in _READERS}
    name = values.text("model_type").replace("_text", "").replace("_vl", "")
    names = [_OTHER_NAMES.get(name, name)]
    for name in _classes(values):
        suffix = next((end for end in _CLASSES if name.endswith(end)), "")
        names.append(name.removesuffix(suffix))
    return next((known[_folded(name)] for name in names if _folded(name) in known), None)


def _classes(values: ConfigValues) -> list[str]:
    classes = values.content.get("architectures")
    return [str(name) for name in classes] if isinstance(classes, list) else []


def _folded(name: str) -> str:
    return name.lower().replace("_", "").replace("-", "")
