"""A diffusers denoiser with the usual MSE loss, and synthetic inputs."""

from __future__ import annotations

import inspect
from typing import Any

import diffusers
import torch
from torch import nn

from rehearsal.calibration.capture.errors import CaptureError

_TEXT_TOKENS = 77
_SIDE = 64
_TIME_IDS = 6
"""Of SDXL: original size, crop offset and target size."""
_REMEDY = "write a build function for it, and pass FILE.py:FUNCTION"


class Denoising(nn.Module):
    """The squared error of a model's prediction."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, sample: torch.Tensor, **conditions: Any) -> torch.Tensor:
        """Loss against a random target."""
        predicted = self.model(sample, **conditions, return_dict=False)[0].float()
        return nn.functional.mse_loss(predicted, torch.randn_like(predicted))


class Denoiser:
    """Builds one model and its inputs.

    Args:
        values: of its config.json.
        text_tokens: of the prompt, if it reads one [1].
    """

    def __init__(self, values: dict[str, Any], text_tokens: int | None) -> None:
        name = str(values["_class_name"])
        self._class: Any = getattr(diffusers, name, None)
        is_model = isinstance(self._class, type) and issubclass(self._class, nn.Module)
        if not is_model:
            raise CaptureError(
                f"{name[:40]!r} is not a model class of diffusers"
                f" {diffusers.__version__}; pass the config.json of its U-Net or"
                " transformer"
            )
        self._values, self._text_tokens = values, text_tokens or _TEXT_TOKENS
        self._module: Any = None
        self.notes: list[str] = []

    def build(self, batch_size: int) -> tuple[nn.Module, dict[str, Any]]:
        """The model and its inputs; one model serves all sizes."""
        if self._module is None:
            self._module = Denoising(self._class.from_config(self._values)).train()
        config = self._module.model.config
        signature = inspect.signature(self._class.forward).parameters
        size = config.get("sample_size") or _SIDE
        height, width = size if isinstance(size, list | tuple) else (size, size)
        shape = [config["in_channels"], height, width]
        offered = self._conditions(config, batch_size)
        if "img_ids" in signature:  # FLUX takes patches and their positions
            shape = [height * width, config["in_channels"]]
            offered["img_ids"] = torch.zeros(height * width, 3)
            offered["txt_ids"] = torch.zeros(self._text_tokens, 3)
        inputs = {name: offered[name] for name in signature if name in offered}
        _, _, *others = signature.values()
        required = [
            p.name for p in others if p.default is p.empty and p.kind == p.POSITIONAL_OR_KEYWORD
        ]
        if missing := [name for name in required if name not in inputs]:
            raise CaptureError(f"{self._class.__name__} needs {', '.join(missing)}; {_REMEDY}")
        text = f" and {self._text_tokens} text tokens"
        self.notes[:] = [
            f"each sample is a latent of {' x '.join(map(str, shape))}"
            + text * ("encoder_hidden_states" in inputs)
        ]
        return self._module, {"sample": torch.randn(batch_size, *shape), **inputs}

    def _conditions(self, config: Any, batch_size: int) -> dict[str, Any]:
        """Every conditioning input that the config has the dimensions of."""
        offered: dict[str, Any] = {"timestep": torch.ones(batch_size, dtype=torch.long)}
        names = ("encoder_hid_dim", "caption_channels", "joint_attention_dim")
        widths = map(config.get, (*names, "cross_attention_dim"))
        if text := next(filter(None, widths), None):
            shape = batch_size, self._text_tokens, text
            offered["encoder_hidden_states"] = torch.randn(shape)
        if config.get("num_class_embeds") or config.get("norm_type") == "ada_norm_zero":
            offered["class_labels"] = torch.zeros(batch_size, dtype=torch.long)
        if pooled := config.get("pooled_projection_dim"):
            offered["pooled_projections"] = torch.randn(batch_size, pooled)
        if config.get("guidance_embeds"):
            offered["guidance"] = torch.ones(batch_size)
        if config.get("addition_embed_type") == "text_time":
            times = _TIME_IDS * config["addition_time_embed_dim"]
            pooled = config["projection_class_embeddings_input_dim"] - times
            offered["added_cond_kwargs"] = {
                "text_embeds": torch.randn(batch_size, pooled),
                "time_ids": torch.zeros(batch_size, _TIME_IDS),
            }
        return offered
