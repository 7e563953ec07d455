"""Which library's file a text is."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.interop.importing.deepspeed import read_deepspeed
from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.megatron.reading import read_megatron
from rehearsal.simulator.interop.importing.torchtitan import read_torchtitan
from rehearsal.simulator.planning.text.files import read_text

_Reader = Callable[[str, Draft], None]
_KNOWN = (
    "`simulate import` reads Megatron-LM launch scripts, DeepSpeed JSON configs and"
    " torchtitan TOML configs"
)
_PYTHON = re.compile(
    r"^(from [\w.]+ import|import \w+|def \w+\(|class \w+|@\w+)", re.MULTILINE
)
_NO_VALUE = re.compile(
    r'("(?:[^"\\]|\\.)*")|//[^\n]*|,(?=\s*[}\]])|(\$\{[^}\s]*\}|[A-Za-z_$<][^\s,}\]]*)'
)
_JSON_WORDS = {"true", "false", "null"}


def reader_of(text: str, path: Path, words: Sequence[str] = ()) -> _Reader:
    """Function that fills in a plan from a text of this kind.

    Args:
        text: of the file.
        path: of the file.
        words: arguments that a script is started with.

    Raises:
        PlanError: it is a file of another kind.
    """
    if text.lstrip()[:1] == "{":
        return partial(_of_json, path)
    if path.suffix == ".py" or (_PYTHON.search(text) and "--" not in text):
        raise _refused(
            path,
            "is a Python file, and the importer never executes code",
            "torchtitan configs are Python since 2026 and cannot be imported; copy"
            " their settings into a plan (`simulate init` writes an example)",
        )
    tables = _tables(text)
    if tables is None:
        return partial(
            read_megatron, sourced=partial(_beside, path.parent), words=words
        )
    if {"model", "batch", "cluster"} <= tables.keys():
        raise _refused(
            path, "is already a Rehearsal plan", f"run `simulate {path}` to predict it"
        )
    if not {"training", "job", "parallelism"} & tables.keys():
        raise _refused(path, "is TOML, but not a torchtitan config", _KNOWN)
    return partial(read_torchtitan, tables)


def _refused(path: Path, problem: str, remedy: str) -> PlanError:
    return PlanError([Fault("file", problem, remedy, 1, 1)], str(path))


def _tables(text: str) -> Mapping[str, Any] | None:
    """Tables of a TOML text; None where it is none."""
    try:
        tables = tomllib.loads(text)
    except (ValueError, RecursionError):
        return None
    return tables if any(isinstance(v, dict) for v in tables.values()) else None


def _of_json(path: Path, text: str, draft: Draft) -> None:
    """Read JSON of DeepSpeed; templates of it too, whose values are still names."""
    try:
        content = json.loads(text)
    except (ValueError, RecursionError):
        try:
            content = json.loads(_NO_VALUE.sub(_in_quotes, text))
        except RecursionError:
            raise _refused(path, "is nested too deeply", "") from None
        except ValueError as error:
            raise _refused(path, f"is not valid JSON: {error}", "") from None
    if not isinstance(content, dict):
        raise _refused(path, "is JSON, but not a DeepSpeed config", _KNOWN)
    if {"model_type", "architectures"} & content.keys():
        remedy = f'use it in a plan\'s [model] table as file = "{path.name}"'
        raise _refused(
            path, "is a Hugging Face model config, not a training config", remedy
        )
    read_deepspeed(content, draft, path)


def _in_quotes(match: re.Match[str]) -> str:
    """A name where JSON has a value, as text; comments and last commas go."""
    if match[1]:
        return match[1]
    word = match[2] or ""
    return word if word in _JSON_WORDS or not word else json.dumps(word)


def _beside(folder: Path, name: str) -> str | None:
    """Text of a file that a script reads, if it lies in the script's own folder."""
    path = folder / Path(name).name
    if name.startswith("/") or not path.is_file():
        return None
    try:
        return read_text(path)
    except PlanError:
        return None
