"""A transformers model with a training loss, and synthetic inputs by modality."""

from __future__ import annotations

import copy
import inspect
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import nn

from rehearsal.calibration.capture.errors import CaptureError

_AUTO_CLASSES = (
    *("AutoModelForImageTextToText", "AutoModelForSpeechSeq2Seq"),
    *("AutoModelForSeq2SeqLM", "AutoModelForMaskedLM", "AutoModelForCausalLM"),
    *("AutoModelForImageClassification", "AutoModelForCTC", "AutoModel"),
)
"""Tried in this order for a config that names no architecture."""
_TOKEN_LABELS = (
    *("CausalLM", "LMHeadModel", "MaskedLM", "ConditionalGeneration"),
    *("TokenClassification", "EncoderDecoderModel"),
)
_SAMPLE_LABELS = ("SequenceClassification", "ImageClassification", "AudioClassification")
_LENGTH = 4096
_IMAGE = 224
_PATCHES = 32
"""Along each side of an image, for encoders that take any resolution."""
_AUDIO_SAMPLES = 160_000
_TEXT_TOKEN = 5
_REMEDY = "write a build function for it, and pass FILE.py:FUNCTION"


class Recipe:
    """Builds one model and its inputs.

    Fields:
        length: tokens per sample; None if the model reads no text.
        notes: on what was assumed.
    """

    def __init__(
        self, source: str, values: dict[str, Any], length: int | None, is_trusted: bool
    ) -> None:
        self._config = config = _config(source, values, is_trusted=is_trusted)
        self._class = _model_class(source, config)
        self._arguments = set(inspect.signature(self._class.forward).parameters)
        self._text = getattr(config, "text_config", None) or config
        self._vision = getattr(config, "vision_config", None) or config
        self._module: nn.Module | None = None
        self._image_tokens: int | None = None
        self.notes: list[str] = []
        if getattr(config, "apply_spec_augment", False):
            config.apply_spec_augment = False
            self.notes.append("SpecAugment is off, because its masks have random sizes")
        self.length = None
        if self._arguments & {"input_ids", "decoder_input_ids"}:
            names = ("max_target_positions", "max_position_embeddings", "n_positions")
            limit = _first(self._text, *names) or _LENGTH
            self.length = length or min(limit, _LENGTH)

    def build(self, batch_size: int, sequence_length: int | None) -> tuple[Any, Any]:
        """The model and its inputs; one model serves all sizes."""
        if self._module is None:
            self._module = self._class._from_config(copy.deepcopy(self._config)).train()  # noqa: SLF001
        inputs = {**self._images(batch_size), **self._audio(batch_size)}
        if sequence_length:
            inputs |= self._tokens(batch_size, sequence_length, inputs)
        if not inputs:
            raise CaptureError(f"the inputs of {self._class.__name__} are not known; {_REMEDY}")
        if self._class.__name__.endswith(_SAMPLE_LABELS):
            inputs["labels"] = torch.zeros(batch_size, dtype=torch.long)
        flags = {"use_cache": False, "return_loss": True}
        if sequence_length and "return_loss" not in self._arguments:
            inputs["use_cache"] = False  # some take it through **kwargs
        inputs |= {key: flags[key] for key in flags if key in self._arguments}
        return self._module, inputs

    def _note(self, note: str) -> None:
        if note not in self.notes:
            self.notes.append(note)

    def _images(self, batch_size: int) -> dict[str, Any]:
        if "pixel_values" not in self._arguments:
            return {}
        vision = getattr(self._config, "encoder", None) or self._vision
        channels = _first(vision, "num_channels", "in_channels") or 3
        if "image_grid_thw" in self._arguments:
            side = _PATCHES * vision.patch_size
            frames = getattr(vision, "temporal_patch_size", 1)
            width = channels * frames * vision.patch_size**2
            self._note(f"each sample has one image of {side} x {side} pixels")
            return {
                "pixel_values": torch.randn(batch_size * _PATCHES**2, width),
                "image_grid_thw": torch.tensor([[1, _PATCHES, _PATCHES]] * batch_size),
            }
        size = getattr(vision, "image_size", None) or _IMAGE
        height, width = size if isinstance(size, list | tuple) else (size, size)
        self._note(f"each sample has one image of {height} x {width} pixels")
        frames = [vision.num_frames] if getattr(vision, "num_frames", None) else []
        frames += [1] * (
            "pixel_attention_mask" in self._arguments and "image_sizes" not in self._arguments
        )
        images = {"pixel_values": torch.randn(batch_size, *frames, channels, height, width)}
        if "image_sizes" in self._arguments and vision.model_type == "pixtral":
            images["image_sizes"] = torch.tensor([[height, width]] * batch_size)
        return images

    def _audio(self, batch_size: int) -> dict[str, Any]:
        config = self._config
        if "input_values" in self._arguments:
            self._note(f"each sample is a waveform of {_AUDIO_SAMPLES:,} values")
            return {"input_values": torch.randn(batch_size, _AUDIO_SAMPLES)}
        if "input_features" in self._arguments and hasattr(config, "num_mel_bins"):
            frames = 2 * config.max_source_positions  # the encoder halves them
            self._note(f"each sample has {frames:,} audio frames")
            return {"input_features": torch.randn(batch_size, config.num_mel_bins, frames)}
        return {}

    def _tokens(self, batch_size: int, length: int, images: dict[str, Any]) -> dict[str, Any]:
        """Token ids without padding, which start with an image's placeholders."""
        ids = torch.full((batch_size, length), _TEXT_TOKEN)
        inputs = {"input_ids": ids} if "input_ids" in self._arguments else {}
        placeholder = _first(self._config, "image_token_id", "image_token_index")
        if placeholder and "pixel_values" in images:
            count = self._count_image_tokens(images, batch_size)
            if count + 2 > length:
                raise CaptureError(
                    f"sequence_length: {length} leaves no room for text beside the"
                    f" {count} tokens of an image"
                )
            ids[:, 0] = _first(self._config, "vision_start_token_id") or _TEXT_TOKEN
            ids[:, 1 : count + 1] = placeholder
            for name in self._arguments & {"mm_token_type_ids", "token_type_ids"}:
                inputs[name] = (ids == placeholder).long()
        if self._class.__name__.endswith(_TOKEN_LABELS):
            inputs["labels"] = ids.clone()
        if "decoder_input_ids" in self._arguments:
            inputs["decoder_input_ids"] = ids.clone()
        return inputs

    def _count_image_tokens(self, images: dict[str, Any], batch_size: int) -> int:
        """Tokens that the vision encoder makes of one image [1]."""
        if self._image_tokens is None:
            model: Any = self._module
            owner = model if hasattr(model, "get_image_features") else model.model
            with torch.no_grad():
                output = owner.get_image_features(**images)
            features = getattr(output, "pooler_output", output)
            rows = sum(each.numel() // each.shape[-1] for each in features)
            self._image_tokens = rows // batch_size
        return self._image_tokens


def _first(config: Any, *names: str) -> Any:
    return next(filter(None, (getattr(config, name, None) for name in names)), None)


def _config(source: str, values: dict[str, Any], *, is_trusted: bool) -> Any:
    """The config object. Only a model type that transformers lacks runs remote code."""
    kind = str(values["model_type"])
    if kind not in transformers.CONFIG_MAPPING:
        if "auto_map" not in values:
            raise CaptureError(
                f"{source}: transformers {transformers.__version__} does not know the"
                f" model type {kind[:40]!r}; upgrade it, or {_REMEDY}"
            )
        if not is_trusted:
            raise CaptureError(
                f"{source}: the model type {kind[:40]!r} needs code from its"
                " repository; pass --trust-remote-code (trust_remote_code=True) to run"
                " that code"
            )
    try:
        if kind in transformers.CONFIG_MAPPING:
            plain = {k: v for k, v in values.items() if k not in _NEVER_READ}
            return transformers.CONFIG_MAPPING[kind].from_dict(_without_kernels(plain))
        return transformers.AutoConfig.from_pretrained(_folder(source), trust_remote_code=True)
    except Exception as error:
        raise CaptureError(f"{source}: {type(error).__name__}: {error}") from error


_NEVER_READ = frozenset({"auto_map", "quantization_config"})


def _without_kernels(values: dict[str, Any]) -> dict[str, Any]:
    """Without the choice of kernels, which can name code on the Hub, and of dtype."""
    return {
        key: _without_kernels(value) if isinstance(value, dict) else value
        for key, value in values.items()
        if "_implementation" not in key and key not in {"dtype", "torch_dtype"}
    }


def _folder(source: str) -> str:
    return str(Path(source).parent) if Path(source).is_file() else source


def _model_class(source: str, config: Any) -> Any:
    """The class that the config names, or the first auto class that covers it."""
    remote = getattr(config, "auto_map", None) or {}
    for name in _AUTO_CLASSES:
        if name in remote:  # only a trusted config keeps its auto_map
            load = transformers.dynamic_module_utils.get_class_from_dynamic_module
            return load(remote[name], _folder(source))
    for name in config.architectures or ():
        named = getattr(transformers, str(name), None)
        if isinstance(named, type) and issubclass(named, transformers.PreTrainedModel):
            return named
    for name in _AUTO_CLASSES:
        if "ImageClassification" in name and hasattr(config, "text_config"):
            continue  # CLIP's classifier would drop the text tower
        mapping = getattr(transformers, name)._model_mapping  # noqa: SLF001
        if type(config) in mapping:
            found = mapping[type(config)]
            return found[0] if isinstance(found, tuple) else found
    raise CaptureError(f"{source}: names no model class of transformers; {_REMEDY}")
