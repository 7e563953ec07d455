"""Load the models of `open_weight_models.toml`, with the parser of a user's `config.json`.

A model's table is parsed on first use. Parsing them all would slow down every command.
"""

from __future__ import annotations

import re
import tomllib
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path
from typing import Any

from rehearsal.models.huggingface.common_keys import ParsedConfig
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.config_parser import parse_shape
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape

DATA_FILE = Path(__file__).with_suffix(".toml")
_TABLE_HEADER = re.compile(r'\n\["(.+)"\]\n')
_SEQUENCE_LENGTH = 4096


@dataclass(frozen=True)
class OpenWeightModel:
    """A model of the data file, with the attributes of a `PublishedTransformer`."""

    name: str

    @cached_property
    def shape(self) -> TransformerShape:
        """The dimensions, with a default sequence length."""
        return replace(self._parsed.shape, sequence_length=_SEQUENCE_LENGTH)

    @property
    def source(self) -> str:
        """Where the dimensions come from."""
        return str(_load_table(self.name)["source"])

    @property
    def year(self) -> int:
        """When the model was released."""
        return int(_load_table(self.name)["year"])

    @cached_property
    def model_type(self) -> str:
        """The `model_type` of the config, which determines the names of LoRA targets."""
        return str(_load_table(self.name)["model_type"])

    @property
    def notes(self) -> tuple[str, ...]:
        """The settings of the config that affect cost but are not modelled."""
        return self._parsed.notes

    @cached_property
    def _parsed(self) -> ParsedConfig:
        return parse_shape(HfConfig(build_config(self.name)))


def build_config(name: str) -> dict[str, Any]:
    """Return the `config.json` contents of a model in this catalogue."""
    return {key: value for key, value in _load_table(name).items() if key not in {"source", "year"}}


def find_context_length(name: str) -> int:
    """Return the longest sequence that a catalogue model may accept.

    >>> find_context_length("qwen2-vl-7b"), find_context_length("llama3-8b")
    (32768, 131072)
    """
    lengths = tomllib.loads(DATA_FILE.with_name("context_lengths.toml").read_text("utf-8"))
    return next(
        int(length)
        for patterns, length in lengths.items()
        if any(fnmatchcase(name, pattern) for pattern in patterns.split("|"))
    )


def _load_table(name: str) -> dict[str, Any]:
    """Parse a model's table, and add the keys of the model that it is `like`."""
    table = tomllib.loads(_TABLE_TEXTS[name])
    return _merge(_load_table(table.pop("like")), table) if "like" in table else table


def _merge(base: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    return base | {
        key: _merge(base.get(key, {}), value) if isinstance(value, dict) else value
        for key, value in changes.items()
    }


def _split_tables(text: str) -> dict[str, str]:
    """Return the unparsed text of each table by its name."""
    _, *names_and_texts = _TABLE_HEADER.split(text)
    return dict(zip(names_and_texts[::2], names_and_texts[1::2], strict=True))


_TABLE_TEXTS = _split_tables(DATA_FILE.read_text("utf-8"))
OPEN_WEIGHT_MODELS = tuple(map(OpenWeightModel, _TABLE_TEXTS))
