"""Build a Hugging Face model and example inputs from its config, without its weights."""

from __future__ import annotations

import json
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from rehearsal.calibration.capture.errors import CaptureError
from rehearsal.calibration.capture.user_module import BuildFunction
from rehearsal.models.huggingface.hub import download_file
from rehearsal.parsing.text_files import NotTextError, decode_text, read_bytes
from rehearsal.simulator.errors import MissingOptional

_CONFIG_PATHS = ("config.json", "unet/config.json", "transformer/config.json")
"""Where a model, or the denoiser of a diffusers pipeline, has its config."""
_MAX_CONFIG_SIZE = "10 MB"


class PretrainedModel(NamedTuple):
    """A Hugging Face model that is ready to be captured.

    Fields:
        seq_len: None if the model reads no text.
        notes: The assumptions made about its inputs.
    """

    build: BuildFunction
    name: str
    seq_len: int | None
    notes: list[str]


def load_pretrained(source: str, seq_len: int | None, trust_remote_code: bool) -> PretrainedModel:
    """Load the model of a config file, a folder or a repository id.

    Raises:
        CaptureError: There is no such config, or the model's inputs are unknown.
        MissingOptional: The model's library is not installed.
    """
    file = _find_local_config(Path(source)) if Path(source).exists() else _download_config(source)
    try:
        config_dict = json.loads(decode_text(read_bytes(file, _MAX_CONFIG_SIZE)))
    except NotTextError as error:
        raise CaptureError(f"{source}: {error}") from None
    except (OSError, ValueError, RecursionError) as error:
        raise CaptureError(f"{source}: cannot be read as JSON: {error}") from None
    if not isinstance(config_dict, dict) or not {"_class_name", "model_type"} & set(config_dict):
        raise CaptureError(
            f"{source}: has neither model_type (transformers) nor _class_name"
            " (diffusers); for your own module, pass FILE.py:FUNCTION"
        )
    path = Path(source).absolute()
    name = path.parent.name if path.name == _CONFIG_PATHS[0] else path.name
    name = name.removesuffix(".json")
    if "_class_name" in config_dict:
        denoiser = _import_input_builders("diffusers").Denoiser(config_dict, seq_len)
        return PretrainedModel(denoiser.build, name, seq_len, denoiser.notes)
    recipe = _import_input_builders("transformers").Recipe(
        source, config_dict, seq_len, trust_remote_code
    )
    if recipe.length:
        return PretrainedModel(recipe.build, name, recipe.length, recipe.notes)

    # A model without token inputs is built from the batch size alone.
    def build(batch_size: int) -> Any:
        return recipe.build(batch_size, None)

    return PretrainedModel(build, name, recipe.length, recipe.notes)


def _import_input_builders(library: str) -> ModuleType:
    _require_library(library)
    return import_module(f"rehearsal.calibration.capture.{library}_inputs")


def _require_library(library: str) -> None:
    if find_spec(library) is None:
        raise MissingOptional(library, f"pip install {library}")


def _find_local_config(path: Path) -> Path:
    if not path.is_dir():
        return path
    for name in _CONFIG_PATHS:
        if (path / name).is_file():
            return path / name
    raise CaptureError(f"{path}: contains none of {', '.join(_CONFIG_PATHS)}")


def _download_config(repository: str) -> Path:
    if repository.endswith(".json") or repository.startswith((".", "/")):
        raise CaptureError(f"{repository}: no such file or folder")
    _require_library("huggingface_hub")
    hub: Any = import_module("huggingface_hub")
    reasons = []
    for name in _CONFIG_PATHS:
        try:
            return Path(download_file(repository, name))
        except Exception as error:  # noqa: BLE001 - the client raises many kinds
            reasons.append(str(error).strip().splitlines()[0])
            if not isinstance(error, hub.errors.EntryNotFoundError):
                break
    raise CaptureError(
        f"{repository}: is no file or folder, and its config cannot be downloaded from"
        f" the Hugging Face Hub: {reasons[0]}"
    )
