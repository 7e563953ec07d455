"""Build a plan's model from a PyTorch module trace written by `simulate capture`."""

from __future__ import annotations

from typing import get_args

from rehearsal.models.captured.file_format import Precision
from rehearsal.models.captured.loader import load_captured_model
from rehearsal.models.model import LayerRole, Model
from rehearsal.simulator.planning.model_setup.model_source import ModelSource
from rehearsal.simulator.planning.sections.model import ModelSection

KERNEL_KEYS = ("attention", "kernels", "fused_loss", "loss_chunks", "loss_metrics")
"""Keys that libraries set. A capture fixes its kernels, except that they can be compiled."""
_SUPPORTED_KEYS = ("name", "family", "file", "sequence_length")


def build_captured_model(section: ModelSection, source: ModelSource, precision: Precision) -> Model:
    """Build the model from a traced PyTorch module that `simulate capture` saved.

    Raises:
        ValueError: If the section changes the architecture or the file is corrupt. The message
            starts with the plan key.
    """
    for name, value in section:
        if value is not None and name not in {*_SUPPORTED_KEYS, *KERNEL_KEYS}:
            raise ValueError(
                f"{name}: cannot be set, because {source.name} is a capture; change the"
                " module and capture it again"
            )
    assert source.config is not None, "a capture is a file"
    roles: tuple[LayerRole, ...] = get_args(LayerRole) if section.kernels == "compiled" else ()
    if section.fused_loss is False:  # the loss is outside the compiled model
        roles = tuple(role for role in roles if role != "head")
    return load_captured_model(
        source.config, source.name, precision, section.sequence_length, roles
    )


def find_ignored_kernel_keys(section: ModelSection) -> list[str]:
    """Return the kernel keys that the user set, and that have no effect on a capture."""
    applied = ("kernels", "fused_loss") if section.kernels == "compiled" else ()
    written = (name for name in KERNEL_KEYS if name in section.model_fields_set)
    return [f"model.{name}" for name in written if name not in applied and getattr(section, name)]
