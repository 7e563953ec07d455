"""Finds what `model.name` or `model.file` refers to."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from rehearsal.models.captured.file import LARGEST, is_capture
from rehearsal.models.huggingface.checkpoint_format import CheckpointFormat, checkpoint_format
from rehearsal.models.huggingface.hub import CONFIG, config_path
from rehearsal.models.repositories import (
    catalogue_name,
    is_repository_id,
    is_stored_in_4_bits,
    resembled_name,
)
from rehearsal.simulator.planning.tables.index import ModelSection
from rehearsal.topologies.text_files import TooLarge, decoded, read_bytes
from rehearsal.topologies.units import parse_quantity

_LARGEST = "1 MB"


class ModelSource(NamedTuple):
    """A catalogue model or family, a `config.json`, or a capture.

    Fields:
        name: in the catalogue, or what messages call the file.
        config: text of the file; None for the catalogue.
        repository: the Hugging Face repository id, if the plan gives one.
    """

    name: str
    config: str | None = None
    repository: str = ""

    @property
    def is_capture(self) -> bool:
        """Whether the file was written by `simulate capture`."""
        return self.config is not None and is_capture(self.config)

    @property
    def stored(self) -> CheckpointFormat | None:
        """The quantization of the checkpoint, if it has any."""
        if self.config is not None:
            return checkpoint_format(self.config)
        if is_stored_in_4_bits(self.repository):
            return CheckpointFormat("bitsandbytes", "nf4", is_double=True)
        return None


def model_source(section: ModelSection) -> ModelSource:
    """The source of a plan's model; a file is read anew, because it may change.

    Raises:
        ValueError: it cannot be read; the message begins with the key.
    """
    if section.file is not None:
        path = Path(config_file(section.file))
        return ModelSource(path.name, _text(path, f"file: {_shown(section.file)}"))
    name = section.name or section.family
    assert name is not None
    if not is_repository_id(name):
        return ModelSource(name)
    if known := catalogue_name(name):
        return ModelSource(known, repository=name)
    try:
        path = Path(config_path(name))
    except ValueError as error:
        if similar := resembled_name(name):
            hint = f'its name resembles "{similar}", which is available offline'
            raise ValueError(f"{error}; {hint}") from None
        raise
    text = _text(path, f"name: the {CONFIG} of {name}")
    return ModelSource(name, text, name)


def config_file(file: str) -> str:
    """The path itself, or that of the `config.json` in a checkpoint folder."""
    try:
        is_folder = Path(file).is_dir()
    except (OSError, ValueError):  # reading it reports the reason
        return file
    return str(Path(file) / CONFIG) if is_folder else file


def _shown(file: str) -> str:
    name = Path(file).name
    return name if config_file(file) == file else f"{name}/{CONFIG}"


def _text(path: Path, subject: str) -> str:
    try:
        content = read_bytes(path, LARGEST)
    except TooLarge:
        raise ValueError(f"{subject} is larger than {LARGEST}") from None
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise ValueError(f"{subject} cannot be read: {reason}") from None
    try:
        text = decoded(content)
    except UnicodeDecodeError:
        raise ValueError(f"{subject} is not UTF-8 text") from None
    if len(content) > parse_quantity(_LARGEST, "B") and not is_capture(text):
        raise ValueError(f"{subject} is larger than {_LARGEST}")
    return text
