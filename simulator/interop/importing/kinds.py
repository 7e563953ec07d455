"""Reads a file, and tells which library's format it has."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.interop.importing.megatron.log import log_head
from rehearsal.simulator.interop.importing.yaml_files import read_yaml
from rehearsal.simulator.planning.text.files import read_text

Kind = Literal["script", "log", "torchtitan", "deepspeed", "accelerate", "fine-tuning", "fsdp"]
KNOWN = (
    "`simulate import` reads launch scripts of Megatron-LM and Hugging Face Trainer,"
    " Megatron-LM logs, and configs of DeepSpeed, torchtitan, accelerate, Axolotl,"
    " LLaMA-Factory and torchtune"
)
_PYTHON = re.compile(r"^(from [\w.]+ import|import \w+|def \w+\(|class \w+|@\w+)", re.MULTILINE)
_YAML = re.compile(r"---|[\w.-]+:(\s|$)")
_NO_VALUE = re.compile(
    r'("(?:[^"\\]|\\.)*")|//[^\n]*|,(?=\s*[}\]])'
    r"|(-?\d[\d.]*(?:[eE][+-]?\d+)?)|(\$\{[^}\s]*\}|[A-Za-z_$<][^\s,}\]]*)"
)
_JSON_WORDS = {"true", "false", "null"}
_KEYS: Mapping[Kind, set[str]] = {
    "fine-tuning": {
        *("base_model", "model_name_or_path", "per_device_train_batch_size"),
        "finetuning_type",
    },
    "accelerate": {"compute_environment", "distributed_type"},
    "deepspeed": {
        *("train_batch_size", "train_micro_batch_size_per_gpu", "zero_optimization"),
        *("zero_allow_untested_optimizer", "steps_per_print", "torch_autocast"),
    },
}
"""Top-level keys that identify a format."""
_DEEPSPEED_JSON = {"gradient_accumulation_steps", "fp16", "bf16", "optimizer", "pipeline"}


class Document(NamedTuple):
    """One of the files that describe a job.

    Fields:
        content: the parsed config; empty for a script or a log.
    """

    kind: Kind
    path: Path
    text: str
    content: Mapping[str, Any]


def load(path: Path, kind: Kind | None = None) -> Document:
    """Read a file.

    Args:
        path: of the file.
        kind: its format, if the option that names it implies one.

    Raises:
        PlanError: it cannot be read, or has no supported format.
    """
    if head := log_head(path):
        return Document("log", path, head, {})
    try:
        return parsed(read_text(path), path, kind)
    except RecursionError:
        raise refused(path, "is nested too deeply") from None


def parsed(text: str, path: Path, kind: Kind | None = None) -> Document:
    """The same for the text of a file."""
    lines = (line.strip() for line in text.splitlines())
    first = next((line for line in lines if line and line[0] != "#"), "")
    is_json = text.lstrip()[:1] == "{" and path.suffix not in {".yaml", ".yml"}
    if is_json or path.suffix in {".yaml", ".yml"} or _YAML.match(first):
        content = _json(text, path) if is_json else read_yaml(text, str(path))
        if not isinstance(content, dict):
            raise refused(path, "has no keys and values", KNOWN)
        content = {str(key): value for key, value in content.items()}
        kind = kind or _kind_of(content, path, is_json=is_json)
        return Document(kind, path, text, content)
    if path.suffix == ".py" or (_PYTHON.search(text) and "--" not in text):
        raise refused(
            path,
            "is a Python file, and the importer never executes code",
            "torchtitan configs are Python since 2026 and cannot be imported; copy"
            " their settings into a plan (`simulate init` writes an example)",
        )
    tables = _tables(text, path)
    if tables is None:
        return Document("script", path, text, {})
    if {"model", "batch", "cluster"} <= tables.keys():
        raise refused(path, "is already a Rehearsal plan", f"run `simulate {path}` to predict it")
    if not {"training", "job", "parallelism"} & tables.keys():
        raise refused(path, "is TOML, but not a torchtitan config", KNOWN)
    return Document("torchtitan", path, text, tables)


def refused(path: Path, problem: str, remedy: str = "") -> PlanError:
    """The error for a file that cannot be imported."""
    return PlanError([Fault("file", problem, remedy, 1, 1)], str(path))


def is_torchtune(content: Mapping[str, Any]) -> bool:
    """Whether a config builds its model from a component, as torchtune's do."""
    model = content.get("model")
    return isinstance(model, Mapping) and "_component_" in model


def _kind_of(content: Mapping[str, Any], path: Path, *, is_json: bool) -> Kind:
    if is_torchtune(content):
        return "fine-tuning"
    for kind, keys in _KEYS.items():
        if keys & content.keys():
            return kind
    if {"model_type", "architectures"} & content.keys():
        remedy = f'use it in a plan\'s [model] table as file = "{path.name}"'
        raise refused(path, "is a Hugging Face model config, not a training config", remedy)
    if any(key.startswith("fsdp_") for key in content):
        return "fsdp"
    if not is_json:
        raise refused(path, "is YAML, but not a supported training config", KNOWN)
    if not _DEEPSPEED_JSON & content.keys():
        problem = "is JSON, but has no DeepSpeed key such as train_batch_size"
        raise refused(path, problem, KNOWN)
    return "deepspeed"


def _tables(text: str, path: Path) -> Mapping[str, Any] | None:
    """The tables of a TOML text, or None if it is not TOML."""
    try:
        tables = tomllib.loads(text)
    except ValueError as error:
        if path.suffix == ".toml":
            raise refused(path, f"is not valid TOML: {error}") from None
        return None
    return tables if any(isinstance(v, dict) for v in tables.values()) else None


def _json(text: str, path: Path) -> Any:
    """Parse JSON, or a template of it in which some values are still names."""
    with suppress(ValueError):
        return json.loads(text)
    try:
        return json.loads(_NO_VALUE.sub(_in_quotes, text))
    except ValueError as error:
        raise refused(path, f"is not valid JSON: {error}") from None


def _in_quotes(match: re.Match[str]) -> str:
    """Quote a bare name, and remove comments and trailing commas."""
    if kept := match[1] or match[2]:
        return kept
    word = match[3] or ""
    return word if word in _JSON_WORDS or not word else json.dumps(word)
