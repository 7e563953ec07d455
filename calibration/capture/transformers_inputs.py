"""A transformers model with a training loss, and synthetic inputs by modality."""

from __future__ import annotations

import copy
import inspect
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import nn

from rehearsal.calibration.backend.private_api.transformers_api import (
    build_from_config,
    get_model_classes,
)
from rehearsal.calibration.capture.errors import CaptureError

_AUTO_CLASSES = (
    *("AutoModelForImageTextToText", "AutoModelForSpeechSeq2Seq"),
    *("AutoModelForSeq2SeqLM", "AutoModelForMaskedLM", "AutoModelForCausalLM"),
    *("AutoModelForImageClassification", "AutoModelForCTC", "AutoModel"),
)
"""Tried in this order for a config that names no architecture."""
_TOKEN_LABEL_CLASSES = (
    *("CausalLM", "LMHeadModel", "MaskedLM", "ConditionalGeneration"),
    *("TokenClassification", "EncoderDecoderModel"),
)
_SAMPLE_LABEL_CLASSES = ("SequenceClassification", "ImageClassification", "AudioClassification")
_DEFAULT_SEQ_LEN = 4096
_DEFAULT_IMAGE_SIZE = 224
_PATCHES_PER_SIDE = 32
"""Image size in patches, for vision encoders that accept any resolution."""
_AUDIO_SAMPLES = 160_000
_TEXT_TOKEN_ID = 5
_BUILD_HINT = "write a build function for it, and pass FILE.py:FUNCTION"


class Recipe:
    """Builds a transformers model and its inputs from its `config.json`.

    Fields:
        length: Tokens per sample; None if the model reads no text.
        notes: The assumptions made about the inputs.
    """

    def __init__(
        self, source: str, config_dict: dict[str, Any], seq_len: int | None, is_trusted: bool
    ) -> None:
        self._config = config = _load_config(source, config_dict, is_trusted=is_trusted)
        self._class = _find_model_class(source, config)
        self._forward_arguments = set(inspect.signature(self._class.forward).parameters)
        self._text_config = getattr(config, "text_config", None) or config
        self._vision_config = getattr(config, "vision_config", None) or config
        self._module: nn.Module | None = None
        self._image_tokens: int | None = None
        self.notes: list[str] = []
        if getattr(config, "apply_spec_augment", False):
            config.apply_spec_augment = False
            self.notes.append("SpecAugment is off, because its masks have random sizes")
        self.length = None
        if self._forward_arguments & {"input_ids", "decoder_input_ids"}:
            length_keys = ("max_target_positions", "max_position_embeddings", "n_positions")
            max_positions = _first_attribute(self._text_config, *length_keys) or _DEFAULT_SEQ_LEN
            self.length = seq_len or min(max_positions, _DEFAULT_SEQ_LEN)

    def build(self, batch_size: int, sequence_length: int | None) -> tuple[Any, Any]:
        """Return the transformers model and synthetic inputs of this batch size and length."""
        if self._module is None:
            self._module = build_from_config(self._class, copy.deepcopy(self._config)).train()
        inputs = {**self._build_image_inputs(batch_size), **self._build_audio_inputs(batch_size)}
        if sequence_length:
            inputs |= self._build_token_inputs(batch_size, sequence_length, inputs)
        if not inputs:
            raise CaptureError(f"the inputs of {self._class.__name__} are not known; {_BUILD_HINT}")
        if self._class.__name__.endswith(_SAMPLE_LABEL_CLASSES):
            inputs["labels"] = torch.zeros(batch_size, dtype=torch.long)
        flags = {"use_cache": False, "return_loss": True}
        if sequence_length and "return_loss" not in self._forward_arguments:
            inputs["use_cache"] = False  # some take it through **kwargs
        inputs |= {key: flags[key] for key in flags if key in self._forward_arguments}
        return self._module, inputs

    def _add_note(self, note: str) -> None:
        if note not in self.notes:
            self.notes.append(note)

    def _build_image_inputs(self, batch_size: int) -> dict[str, Any]:
        if "pixel_values" not in self._forward_arguments:
            return {}
        vision_config = getattr(self._config, "encoder", None) or self._vision_config
        channels = _first_attribute(vision_config, "num_channels", "in_channels") or 3
        if "image_grid_thw" in self._forward_arguments:
            # Models such as Qwen2-VL take flattened patches, and the grid of each image.
            side = _PATCHES_PER_SIDE * vision_config.patch_size
            frames_per_patch = getattr(vision_config, "temporal_patch_size", 1)
            width = channels * frames_per_patch * vision_config.patch_size**2
            self._add_note(f"each sample has one image of {side} x {side} pixels")
            pixels = torch.randn(batch_size * _PATCHES_PER_SIDE**2, width)
            grid = torch.tensor([[1, _PATCHES_PER_SIDE, _PATCHES_PER_SIDE]] * batch_size)
            return {"pixel_values": pixels, "image_grid_thw": grid}
        size = getattr(vision_config, "image_size", None) or _DEFAULT_IMAGE_SIZE
        height, width = size if isinstance(size, list | tuple) else (size, size)
        self._add_note(f"each sample has one image of {height} x {width} pixels")
        frames = []
        if num_frames := getattr(vision_config, "num_frames", None):  # a video model
            frames.append(num_frames)
        if (
            "pixel_attention_mask" in self._forward_arguments
            and "image_sizes" not in self._forward_arguments
        ):
            frames.append(1)  # such models have a dimension for the images of a sample
        images = {"pixel_values": torch.randn(batch_size, *frames, channels, height, width)}
        if "image_sizes" in self._forward_arguments and vision_config.model_type == "pixtral":
            images["image_sizes"] = torch.tensor([[height, width]] * batch_size)
        return images

    def _build_audio_inputs(self, batch_size: int) -> dict[str, Any]:
        config = self._config
        if "input_values" in self._forward_arguments:
            self._add_note(f"each sample is a waveform of {_AUDIO_SAMPLES:,} values")
            return {"input_values": torch.randn(batch_size, _AUDIO_SAMPLES)}
        if "input_features" in self._forward_arguments and hasattr(config, "num_mel_bins"):
            frames = 2 * config.max_source_positions  # the encoder halves them
            self._add_note(f"each sample has {frames:,} audio frames")
            return {"input_features": torch.randn(batch_size, config.num_mel_bins, frames)}
        return {}

    def _build_token_inputs(
        self, batch_size: int, seq_len: int, images: dict[str, Any]
    ) -> dict[str, Any]:
        """Return unpadded token ids, which start with any image placeholders."""
        ids = torch.full((batch_size, seq_len), _TEXT_TOKEN_ID)
        inputs = {"input_ids": ids} if "input_ids" in self._forward_arguments else {}
        placeholder = _first_attribute(self._config, "image_token_id", "image_token_index")
        if placeholder and "pixel_values" in images:
            num_image_tokens = self._count_image_tokens(images, batch_size)
            if num_image_tokens + 2 > seq_len:
                raise CaptureError(
                    f"sequence_length: {seq_len} leaves no room for text beside the"
                    f" {num_image_tokens} tokens of an image"
                )
            ids[:, 0] = _first_attribute(self._config, "vision_start_token_id") or _TEXT_TOKEN_ID
            ids[:, 1 : num_image_tokens + 1] = placeholder
            for name in self._forward_arguments & {"mm_token_type_ids", "token_type_ids"}:
                inputs[name] = (ids == placeholder).long()
        if self._class.__name__.endswith(_TOKEN_LABEL_CLASSES):
            inputs["labels"] = ids.clone()
        if "decoder_input_ids" in self._forward_arguments:
            inputs["decoder_input_ids"] = ids.clone()
        return inputs

    def _count_image_tokens(self, images: dict[str, Any], batch_size: int) -> int:
        """Return the number of tokens that the vision encoder makes of one image."""
        if self._image_tokens is None:
            model: Any = self._module
            owner = model if hasattr(model, "get_image_features") else model.model
            with torch.no_grad():
                output = owner.get_image_features(**images)
            features = getattr(output, "pooler_output", output)
            num_tokens = sum(feature.numel() // feature.shape[-1] for feature in features)
            self._image_tokens = num_tokens // batch_size
        return self._image_tokens


def _first_attribute(config: Any, *names: str) -> Any:
    return next(filter(None, (getattr(config, name, None) for name in names)), None)


def _load_config(source: str, config_dict: dict[str, Any], *, is_trusted: bool) -> Any:
    """Load the config. Only a model type that transformers lacks runs remote code."""
    model_type = str(config_dict["model_type"])
    if model_type not in transformers.CONFIG_MAPPING:
        if "auto_map" not in config_dict:
            raise CaptureError(
                f"{source}: transformers {transformers.__version__} does not know the"
                f" model type {model_type[:40]!r}; upgrade it, or {_BUILD_HINT}"
            )
        if not is_trusted:
            raise CaptureError(
                f"{source}: the model type {model_type[:40]!r} needs code from its"
                " repository; pass --trust-remote-code (trust_remote_code=True) to run"
                " that code"
            )
    try:
        if model_type in transformers.CONFIG_MAPPING:
            local_config = {k: v for k, v in config_dict.items() if k not in _IGNORED_CONFIG_KEYS}
            return transformers.CONFIG_MAPPING[model_type].from_dict(
                _without_kernel_settings(local_config)
            )
        return transformers.AutoConfig.from_pretrained(
            _repository_folder(source), trust_remote_code=True
        )
    except Exception as error:
        raise CaptureError(f"{source}: {type(error).__name__}: {error}") from error


_IGNORED_CONFIG_KEYS = frozenset({"auto_map", "quantization_config"})


def _without_kernel_settings(config_dict: dict[str, Any]) -> dict[str, Any]:
    """Remove the dtype and the kernel choices, which can name code on the Hub."""
    return {
        key: _without_kernel_settings(value) if isinstance(value, dict) else value
        for key, value in config_dict.items()
        if "_implementation" not in key and key not in {"dtype", "torch_dtype"}
    }


def _repository_folder(source: str) -> str:
    return str(Path(source).parent) if Path(source).is_file() else source


def _find_model_class(source: str, config: Any) -> Any:
    """Return the class that the config names, or the first matching auto class."""
    auto_map = getattr(config, "auto_map", None) or {}
    for name in _AUTO_CLASSES:
        if name in auto_map:  # only a trusted config keeps its auto_map
            load = transformers.dynamic_module_utils.get_class_from_dynamic_module
            return load(auto_map[name], _repository_folder(source))
    for name in config.architectures or ():
        model_class = getattr(transformers, str(name), None)
        if isinstance(model_class, type) and issubclass(model_class, transformers.PreTrainedModel):
            return model_class
    for name in _AUTO_CLASSES:
        if "ImageClassification" in name and hasattr(config, "text_config"):
            continue  # CLIP's classifier would drop the text tower
        mapping = get_model_classes(getattr(transformers, name))
        if type(config) in mapping:
            auto_class = mapping[type(config)]
            return auto_class[0] if isinstance(auto_class, tuple) else auto_class
    raise CaptureError(f"{source}: names no model class of transformers; {_BUILD_HINT}")
