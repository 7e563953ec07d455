"""Look up the format in which the repository of a catalogue model stores its weights.

The format belongs to the repository and not to the model, of which several may exist.
"""

from __future__ import annotations

import tomllib
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any

from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.quantization_config import (
    CheckpointFormat,
    read_checkpoint_format,
)

DATA_FILE = Path(__file__).with_suffix(".toml")


def find_stored_format(repository: str) -> CheckpointFormat | None:
    """Return the quantization that the `config.json` of a catalogue's repository states, if any.

    >>> find_stored_format("openai/gpt-oss-20b").weight_format
    'mxfp4'
    """
    for entry in _load_entries():
        if any(fnmatchcase(repository.lower(), pattern) for pattern in entry["repositories"]):
            return read_checkpoint_format(HfConfig(entry["config"]))
    return None


@cache
def _load_entries() -> list[dict[str, Any]]:
    return list(tomllib.loads(DATA_FILE.read_text("utf-8"))["formats"])
