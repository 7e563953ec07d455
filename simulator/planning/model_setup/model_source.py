"""Resolve `model.name` or `model.file` to a built-in model or the text of a model file."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rehearsal.models.built_in.hf_model_ids import (
    catalogue_name,
    guess_catalogue_name,
    is_repository_id,
)
from rehearsal.models.built_in.open_weight_models import find_context_length
from rehearsal.models.built_in.stored_formats import find_stored_format
from rehearsal.models.captured.file_format import MAX_FILE_SIZE, is_capture
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.hub import CONFIG_FILE, fetch_config
from rehearsal.models.huggingface.model_types import language_model_config
from rehearsal.models.huggingface.quantization_config import (
    CheckpointFormat,
    read_checkpoint_format,
)
from rehearsal.parsing.text_files import FileTooLargeError, NotTextError, decode_text, read_bytes
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.units import parse_quantity

_MAX_CONFIG_SIZE = "1 MB"


class ModelSource(NamedTuple):
    """A model's definition: a built-in model, a Hugging Face config or a traced module.

    Fields:
        name: The catalogue name, or the file name that error messages show.
        config: The text of the file; None for a catalogue model.
        repository: The Hugging Face repository id, if the plan gives one.
    """

    name: str
    config: str | None = None
    repository: str = ""

    @property
    def is_capture(self) -> bool:
        """Whether the file was written by `simulate capture`."""
        return self.config is not None and is_capture(self.config)

    @property
    def context_length(self) -> int | None:
        """The longest sequence that the model accepts; None for a catalogue model."""
        if self.config is None or self.is_capture:
            return None
        config = language_model_config(HfConfig.parse(self.config))
        return (
            config.get_int(config.resolve_key("max_position_embeddings", "n_positions"), 0) or None
        )

    @property
    def checkpoint_quantization(self) -> CheckpointFormat | None:
        """The quantization of the checkpoint, if it has any."""
        if self.config is None:
            return find_stored_format(self.repository)
        return read_checkpoint_format(HfConfig.parse(self.config))


def resolve_model_source(section: ModelSection) -> ModelSource:
    """Find the built-in model or read the file that `[model]` names, without caching.

    Raises:
        ValueError: If the source cannot be read. The message starts with the plan key.
    """
    if section.file is not None:
        path = Path(resolve_config_path(section.file))
        text = _read_config_text(path, f"file: {_display_name(section.file)}")
        return ModelSource(path.name, text)
    name = section.name or section.family
    assert name is not None
    if not is_repository_id(name):
        return ModelSource(name)
    if builtin_name := catalogue_name(name):
        return ModelSource(builtin_name, repository=name)
    try:
        path = Path(fetch_config(name))
    except ValueError as error:
        if similar_name := guess_catalogue_name(name):
            hint = f'its name resembles "{similar_name}", which is available offline'
            raise ValueError(f"{error}; {hint}") from None
        raise
    text = _read_config_text(path, f"name: the {CONFIG_FILE} of {name}")
    return ModelSource(name, text, name)


def find_longest_context(section: ModelSection) -> int:
    """Return the longest sequence that a model may accept, even if it is from the catalogue."""
    source = resolve_model_source(section)
    with suppress(ConfigError):  # the config's value is no integer
        if length := source.context_length:
            return length
    return find_context_length(source.name)


def resolve_config_path(file: str) -> str:
    """Return the path of the `config.json` in a checkpoint folder, or `file` itself."""
    try:
        is_folder = Path(file).is_dir()
    except (OSError, ValueError):  # reading it reports the reason
        return file
    return str(Path(file) / CONFIG_FILE) if is_folder else file


def _display_name(file: str) -> str:
    name = Path(file).name
    return name if resolve_config_path(file) == file else f"{name}/{CONFIG_FILE}"


def _read_config_text(path: Path, error_prefix: str) -> str:
    try:
        content = read_bytes(path, MAX_FILE_SIZE)
    except FileTooLargeError:
        raise ValueError(f"{error_prefix} is larger than {MAX_FILE_SIZE}") from None
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise ValueError(f"{error_prefix} cannot be read: {reason}") from None
    try:
        text = decode_text(content)
    except NotTextError as error:
        raise ValueError(f"{error_prefix} {error}") from None
    if len(content) > parse_quantity(_MAX_CONFIG_SIZE, "B") and not is_capture(text):
        raise ValueError(f"{error_prefix} is larger than {_MAX_CONFIG_SIZE}")
    return text
