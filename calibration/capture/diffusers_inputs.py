"""A diffusers denoiser with the usual MSE loss, and synthetic inputs."""

from __future__ import annotations

import inspect
from typing import Any

import diffusers
import torch
from torch import nn

from rehearsal.calibration.capture.errors import CaptureError

_DEFAULT_TEXT_TOKENS = 77
_DEFAULT_SAMPLE_SIZE = 64
_NUM_TIME_IDS = 6
"""SDXL's conditioning values: original size, crop offset and target size."""
_BUILD_HINT = "write a build function for it, and pass FILE.py:FUNCTION"


class DenoisingLossModule(nn.Module):
    """Wraps a denoiser so that it returns its mean squared error."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, sample: torch.Tensor, **conditions: Any) -> torch.Tensor:
        """Return the loss against a random target."""
        predicted = self.model(sample, **conditions, return_dict=False)[0].float()
        return nn.functional.mse_loss(predicted, torch.randn_like(predicted))


class Denoiser:
    """Builds a diffusers model and its inputs from its `config.json`."""

    def __init__(self, config_dict: dict[str, Any], text_tokens: int | None) -> None:
        name = str(config_dict["_class_name"])
        self._class: Any = getattr(diffusers, name, None)
        is_model = isinstance(self._class, type) and issubclass(self._class, nn.Module)
        if not is_model:
            raise CaptureError(
                f"{name[:40]!r} is not a model class of diffusers"
                f" {diffusers.__version__}; pass the config.json of its U-Net or"
                " transformer"
            )
        self._config_dict = config_dict
        self._text_tokens = text_tokens or _DEFAULT_TEXT_TOKENS
        self._module: Any = None
        self.notes: list[str] = []

    def build(self, batch_size: int) -> tuple[nn.Module, dict[str, Any]]:
        """Return the denoiser with its MSE loss, and random inputs for `batch_size` samples."""
        if self._module is None:
            self._module = DenoisingLossModule(self._class.from_config(self._config_dict)).train()
        config = self._module.model.config
        signature = inspect.signature(self._class.forward).parameters
        size = config.get("sample_size") or _DEFAULT_SAMPLE_SIZE
        height, width = size if isinstance(size, list | tuple) else (size, size)
        shape = [config["in_channels"], height, width]
        available_inputs = self._build_conditioning(config, batch_size)
        if "img_ids" in signature:  # FLUX takes patches and their positions
            shape = [height * width, config["in_channels"]]
            available_inputs["img_ids"] = torch.zeros(height * width, 3)
            available_inputs["txt_ids"] = torch.zeros(self._text_tokens, 3)
        inputs = {name: available_inputs[name] for name in signature if name in available_inputs}
        _, _, *extra_parameters = signature.values()
        required = [
            parameter.name
            for parameter in extra_parameters
            if parameter.default is parameter.empty
            and parameter.kind == parameter.POSITIONAL_OR_KEYWORD
        ]
        if missing := [name for name in required if name not in inputs]:
            raise CaptureError(f"{self._class.__name__} needs {', '.join(missing)}; {_BUILD_HINT}")
        note = f"each sample is a latent of {' x '.join(map(str, shape))}"
        if "encoder_hidden_states" in inputs:
            note += f" and {self._text_tokens} text tokens"
        self.notes[:] = [note]
        return self._module, {"sample": torch.randn(batch_size, *shape), **inputs}

    def _build_conditioning(self, config: Any, batch_size: int) -> dict[str, Any]:
        """Return every conditioning input whose dimensions the config specifies."""
        available_inputs: dict[str, Any] = {"timestep": torch.ones(batch_size, dtype=torch.long)}
        text_dim_keys = ("encoder_hid_dim", "caption_channels", "joint_attention_dim")
        text_dims = map(config.get, (*text_dim_keys, "cross_attention_dim"))
        if text_dim := next(filter(None, text_dims), None):
            shape = batch_size, self._text_tokens, text_dim
            available_inputs["encoder_hidden_states"] = torch.randn(shape)
        if config.get("num_class_embeds") or config.get("norm_type") == "ada_norm_zero":
            available_inputs["class_labels"] = torch.zeros(batch_size, dtype=torch.long)
        if pooled_dim := config.get("pooled_projection_dim"):
            available_inputs["pooled_projections"] = torch.randn(batch_size, pooled_dim)
        if config.get("guidance_embeds"):
            available_inputs["guidance"] = torch.ones(batch_size)
        if config.get("addition_embed_type") == "text_time":
            time_embedding_dim = _NUM_TIME_IDS * config["addition_time_embed_dim"]
            pooled_dim = config["projection_class_embeddings_input_dim"] - time_embedding_dim
            available_inputs["added_cond_kwargs"] = {
                "text_embeds": torch.randn(batch_size, pooled_dim),
                "time_ids": torch.zeros(batch_size, _NUM_TIME_IDS),
            }
        return available_inputs
