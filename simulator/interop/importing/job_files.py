"""Find and parse a training job's scripts, configs and logs, and detect their formats."""

from __future__ import annotations

import json
import os
import re
import shlex
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import reduce
from pathlib import Path
from posixpath import normpath
from typing import Any, Literal, NamedTuple

import yaml

from rehearsal.parsing.long_numbers import find_long_number
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.conventions import DEEPSPEED_COMMENT_KEY
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    flatten_sections,
    looks_like_training,
)
from rehearsal.simulator.interop.importing.rl.unknown_tools import (
    refuse_named_tool,
    refuse_rl_settings,
)
from rehearsal.simulator.interop.importing.shell.expansion import (
    abbreviate,
    display_text,
    strip_unknown,
)
from rehearsal.simulator.interop.importing.torchtitan.printed_config import is_recipe_config
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.wandb_config import (
    is_wandb_config,
    parse_wandb_config,
)
from rehearsal.simulator.interop.logs.lines import read_log_head
from rehearsal.simulator.interop.logs.printed_job import PrintedJob
from rehearsal.simulator.interop.logs.reader import parse_log
from rehearsal.simulator.planning.text.file_reader import file_error, file_issue, read_text

FileKind = Literal[
    "script",
    "log",
    "wandb",
    "torchtitan",
    "deepspeed",
    "accelerate",
    "fine-tuning",
    "fsdp",
    "verl",
    "nemo-rl",
]
SUPPORTED_FORMATS_HINT = (
    "`simulate import` reads launch scripts and logs of Megatron-LM and Hugging Face Trainer, logs"
    " and configs of DeepSpeed and torchtitan, and configs of accelerate, Axolotl, LLaMA-Factory,"
    " torchtune and W&B, and RL jobs of verl, NeMo-RL, slime, OpenRLHF, ms-swift and TRL"
)
_PRINT_HINT = (
    "log the TrainingArguments, or pass --log_level info to Trainer or --job.print_config to"
    " torchtitan; or import the launch script"
)
_LOG_SUFFIXES = (".log", ".out", ".err", ".jsonl")
_SOURCE_SUFFIXES = (".py", ".sh", ".sbatch", ".slurm", ".ipynb")
_PICKLE_SUFFIXES = (".bin", ".pt", ".pth", ".pkl")
_PYTHON_PATTERN = re.compile(
    r"^(from [\w.]+ import|import \w+|def \w+\(|class \w+|@\w+)", re.MULTILINE
)
_YAML_PATTERN = re.compile(r"---|[\w.-]+:(\s|$)")
_JSON_TEMPLATE_TOKEN = re.compile(
    r'("(?:[^"\\]|\\.)*")|//[^\n]*|,(?=\s*[}\]])'
    r"|(-?\d[\d.]*(?:[eE][+-]?\d+)?)|(\$\{[^}\s]*\}|[A-Za-z_$<][^\s,}\]]*)"
)
_EXPORTED_ACCELERATE_COMMAND = re.compile(
    r"^#   (accelerate launch --config_file THIS_FILE(?:.*\\\n#)*.*)", re.MULTILINE
)
_JSON_LITERALS = {"true", "false", "null"}
_IDENTIFYING_KEYS: Mapping[FileKind, set[str]] = {
    "fine-tuning": {
        *("base_model", "model_name_or_path", "per_device_train_batch_size", "finetuning_type"),
        *("tuner_type", "train_type", "rlhf_type"),
    },
    "accelerate": {"compute_environment", "distributed_type"},
    "deepspeed": {
        *("train_batch_size", "train_micro_batch_size_per_gpu", "zero_optimization"),
        *("zero_allow_untested_optimizer", "steps_per_print", "torch_autocast"),
    },
}
"""Top-level keys that identify a format."""
_DEEPSPEED_JSON_KEYS = {"gradient_accumulation_steps", "fp16", "bf16", "optimizer", "pipeline"}

_REPEATABLE_KINDS = {"script", "nemo-rl"}  # the first one sources or inherits from the others

_MAX_YAML_CHARACTERS = 200_000
_TEMPLATE_PLACEHOLDER = re.compile(r"\{\{ *([\w.]+) *\}\}")
_MAX_YAML_VALUES = 50_000

CONFIG_SUFFIXES = (".json", ".yaml", ".yml", ".toml")
_MAX_PARENT_DIRS = 5  # searched, as paths in configs are relative to the repository's root


class JobFiles:
    """The scripts, configs and logs of an imported training job, indexed by format.

    Args:
        paths: The files that the user passed; the first script is the entry point.

    Raises:
        PlanError: If a file cannot be read, or two have the same kind.
    """

    def __init__(self, paths: Sequence[Path]) -> None:
        self._user_files = [load_input_file(path) for path in dict.fromkeys(paths)]
        self._by_kind: dict[FileKind, InputFile] = {}
        for input_file in self._user_files:
            first_of_kind = self._by_kind.setdefault(input_file.kind, input_file)
            if first_of_kind is not input_file and input_file.kind not in _REPEATABLE_KINDS:
                problem = f"has the same format as {first_of_kind.path.name}"
                raise file_error(input_file.path, problem, "import one job at a time")
        # The text of each file that the script writes.
        self.written_files: Mapping[str, str | None] = {}
        outputs = [file for file in self._user_files if file.printed]
        jobs = (file.printed for file in outputs if file.printed)
        self.printed = reduce(PrintedJob.merge, jobs, PrintedJob())
        if self.printed.deepspeed:  # it has no "auto" values, unlike the file
            config = InputFile(
                "deepspeed", outputs[0].path, "", self.printed.deepspeed, self.printed
            )
            self._by_kind["deepspeed"] = config
        for input_file in self._user_files:
            if command := _find_exported_command(input_file):
                self._by_kind.setdefault(
                    "script", InputFile("script", input_file.path, command, {})
                )

    def __iter__(self) -> Iterator[InputFile]:
        """Iterate over the files loaded so far."""
        return iter(self._by_kind.values())

    def get(self, kind: FileKind) -> InputFile | None:
        """Return the job's file of one format, such as its DeepSpeed config, if it has one."""
        return self._by_kind.get(kind)

    def add(self, name: str, kind: FileKind | None = None) -> InputFile | None:
        """Load a config that another file names, unless one of that format is already loaded.

        Args:
            name: The config's path, or its text if it is inline JSON.
            kind: Its format, if the option that names it implies one.

        Returns:
            The job's file of that kind, or None if it was not found.
        """
        if kind in self._by_kind:
            return self._by_kind[kind]
        if name.lstrip().startswith("{"):
            display_path = Path(f"the inline {kind} config")
            input_file = parse_input_file(display_text(name), display_path, kind)
        elif name and (text := self.written_files.get(normpath(name))):
            # JSON cannot hold the markers of unknown values outside of strings.
            text = display_text(text) if text.lstrip().startswith("{") else text
            input_file = parse_input_file(text, Path(display_text(name)), kind)
        elif (path := self.find(name)) and os.path.isfile(path):  # noqa: PTH113
            input_file = load_input_file(path, kind)
        else:
            return None
        return self._by_kind.setdefault(input_file.kind, input_file)

    def find(self, name: str) -> Path | None:
        """Find a file or folder that a config names, starting from the user's files."""
        # A name such as `$ROOT/config.json` is searched for without its unknown prefix.
        relative = strip_unknown(name).lstrip("/") if name[:1] != "/" else name
        base_name = Path(relative).name
        candidates = [file.path for file in self._user_files if file.path.name == base_name]
        for input_file in self._user_files:
            folders = input_file.path.absolute().parents[:_MAX_PARENT_DIRS]
            candidates += [folder / relative for folder in folders]
            candidates.append(folders[0] / base_name)
        candidates.append(Path(relative))
        # An absolute path of another machine may end with a config's path in this checkout.
        is_foreign = name[:1] == "/" and name.endswith(CONFIG_SUFFIXES)
        parts = Path(name).parts[-_MAX_PARENT_DIRS:] if is_foreign else ()
        for input_file in self._user_files:
            folder = input_file.path.absolute().parent
            candidates += [folder.joinpath(*parts[start:]) for start in range(len(parts) - 1)]
        # Unlike Path.exists, this accepts names that are too long to be paths.
        existing = (path for path in candidates if base_name and os.path.exists(path))  # noqa: PTH110
        return next(existing, None)

    def read_sourced_script(self, name: str) -> str | None:
        """Return the text of a script that another one sources or starts, if found."""
        # An absolute path is one of the cluster or a container, so only its last part is used.
        path = self.find(name if name[:1] != "/" else Path(name).name)
        if path is None or not os.path.isfile(path):  # noqa: PTH113
            return None
        try:
            return load_input_file(path).text
        except PlanError:
            return None


def read_yaml(text: str, source: str) -> Any:
    """Parse a YAML document with the safe loader, within limits on its size and aliases.

    Raises:
        PlanError: If it is invalid, has a tag that constructs objects, or is too large.
    """
    try:
        return _parse_yaml_template(text)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        line, column = (mark.line + 1, mark.column + 1) if mark else (1, 1)
        issue = PlanIssue("file", f"is not valid YAML: {error.problem}", "", line, column)
    except (yaml.YAMLError, ValueError, TypeError, LookupError, AttributeError) as error:
        # The constructors of tagged scalars raise Python's own errors.
        reason = str(error).partition("\n")[0]
        issue = file_issue(f"cannot be read as YAML: {reason}")
    raise PlanError([issue], source)


def _parse_yaml_template(text: str) -> Any:
    if len(text) > _MAX_YAML_CHARACTERS:
        raise ValueError(f"it has more than {_MAX_YAML_CHARACTERS:,} characters")
    try:
        return _parse_yaml(text)
    except yaml.MarkedYAMLError:
        if "{{" not in text:
            raise
    # The file is a template. The importer warns about each placeholder that it needs.
    return _parse_yaml(_TEMPLATE_PLACEHOLDER.sub(r"<\1>", text))


def _parse_yaml(text: str) -> Any:
    loader = yaml.SafeLoader(text)
    try:
        root = loader.get_single_node()
        if root is None:
            return None
        _expanded_size(root, {})  # before merge keys copy anything
        return loader.construct_document(root)
    finally:
        loader.dispose()


def _expanded_size(node: yaml.Node, size_by_id: dict[int, int]) -> int:
    """Return the number of values under a YAML node if every alias were expanded."""
    if id(node) not in size_by_id:
        size_by_id[id(node)] = _MAX_YAML_VALUES  # a node that contains itself exceeds the limit
        children: list[yaml.Node] = []
        if isinstance(node, yaml.MappingNode):
            children = [child for pair in node.value for child in pair]
        elif isinstance(node, yaml.SequenceNode):
            children = node.value
        node_size = 1 if children else 1 + len(node.value) // 100
        child_sizes = (_expanded_size(child, size_by_id) for child in children)
        size_by_id[id(node)] = node_size + sum(child_sizes)
    if size_by_id[id(node)] > _MAX_YAML_VALUES:
        raise ValueError(f"its aliases expand to more than {_MAX_YAML_VALUES:,} values")
    return size_by_id[id(node)]


class InputFile(NamedTuple):
    """A launch script, config or log of an imported training job, with its format.

    Fields:
        content: the parsed config; empty for a script or a log.
        printed: the resolved configuration, if the job itself wrote the file.
    """

    kind: FileKind
    path: Path
    text: str
    content: Mapping[str, Any]
    printed: PrintedJob | None = None


def _find_exported_command(config: InputFile) -> str:
    """Return the Trainer command in the comments of a config that `simulate export` wrote."""
    if config.kind == "accelerate":
        match = _EXPORTED_ACCELERATE_COMMAND.search(config.text)
        command = match[1].replace("\n#", "\n") if match else ""
    else:
        comments = config.content.get(DEEPSPEED_COMMENT_KEY) if config.kind == "deepspeed" else None
        lines = map(str, comments) if isinstance(comments, list) else ()
        command = next((line for line in lines if " --deepspeed THIS_FILE " in line), "")
    return command.replace("THIS_FILE", shlex.quote(config.path.name), 1)


def load_input_file(path: Path, kind: FileKind | None = None) -> InputFile:
    """Read a file and detect its format, unless `kind` gives it.

    Raises:
        PlanError: If the file cannot be read or has no supported format.
    """
    if path.suffix in _PICKLE_SUFFIXES:
        problem = "is a pickle, which is never loaded because that can execute code"
        raise file_error(path, problem, "import the job's log, its W&B config.yaml or its script")
    # Logs are detected first, because they may exceed the size limit of `read_text`.
    head = "" if path.suffix in {*_SOURCE_SUFFIXES, *CONFIG_SUFFIXES} else read_log_head(path)
    if not head.startswith("#!") and (printed := parse_log(head)):
        return InputFile("log", path, head, {}, printed)
    if path.suffix in _LOG_SUFFIXES and path.is_file():
        raise file_error(path, "is a log without a printed configuration", _PRINT_HINT)
    try:
        return parse_input_file(read_text(path), path, kind)
    except RecursionError:
        raise file_error(path, "is nested too deeply") from None


def parse_input_file(text: str, path: Path, kind: FileKind | None = None) -> InputFile:
    """Parse the text of a file and detect its format, unless `kind` gives it."""
    lines = (line.strip() for line in text.splitlines())
    first_line = next((line for line in lines if line and line[0] != "#"), "")
    is_json = text.lstrip()[:1] == "{" and path.suffix not in {".yaml", ".yml", *_SOURCE_SUFFIXES}
    if is_json or path.suffix in {".yaml", ".yml"} or _YAML_PATTERN.match(first_line):
        _check_config_numbers(text, path)
        content = _parse_json(text, path) if is_json else read_yaml(text, str(path))
        if not isinstance(content, dict):
            raise file_error(path, "has no keys and values", SUPPORTED_FORMATS_HINT)
        content = {str(key): value for key, value in content.items()}
        if kind is None and is_wandb_config(content):
            return _load_wandb_config(content, text, path)
        kind = (
            kind
            or _detect_rl_format(content)
            or _detect_config_format(content, path, is_json=is_json)
        )
        return InputFile(kind, path, text, content)
    if path.suffix == ".py" or (_PYTHON_PATTERN.search(text) and not re.search("--|<<", text)):
        hint = (
            "import the job's log or launch script instead; for a recipe of torchtitan, a script"
            " with `MODULE=… CONFIG=… ./run_train.sh`"
        )
        raise file_error(path, "is a Python file, and the importer never executes code", hint)
    if path.suffix == ".toml":
        _check_config_numbers(text, path)
    toml_content = _parse_toml_tables(text, path)
    if toml_content is None:
        return InputFile("script", path, text, {})
    _check_config_numbers(text, path)
    if {"model", "batch", "cluster"} <= toml_content.keys():
        hint = f"run `simulate {path}` to predict it"
        raise file_error(path, "is already a Rehearsal plan", hint)
    if not {"training", "job", "parallelism"} & toml_content.keys():
        refuse_rl_settings(dict(flatten_config(toml_content)), path)
        raise file_error(path, "is TOML, but not a torchtitan config", SUPPORTED_FORMATS_HINT)
    return InputFile("torchtitan", path, text, toml_content)


def _check_config_numbers(text: str, path: Path) -> None:
    """Reject a config with a number that is too long. Those of a script stay text until used."""
    if number := find_long_number(text, has_comments=True):
        issue = PlanIssue("file", number.problem, "", number.line, number.column)
        raise PlanError([issue], str(path))


def _load_wandb_config(content: Mapping[str, Any], text: str, path: Path) -> InputFile:
    for name in content.keys() - {"wandb_version"}:
        if not isinstance(content[name], dict):
            problem = f"is a W&B config, but {abbreviate(name)} has no `value:` below it"
            raise file_error(path, problem, "check the spaces on that line")
    job = parse_wandb_config(content, path)
    if not (
        job.megatron
        or job.torchtitan
        or job.verl
        or any(re.search("model|batch", n) for n in job.settings)
    ):
        problem = "is a W&B config without a model or batch size"
        raise file_error(path, problem, "import the job's log or launch script")
    return InputFile("wandb", path, text, {}, job)


def is_torchtune(content: Mapping[str, Any]) -> bool:
    """Return whether a config builds its model from a torchtune `_component_`."""
    model = content.get("model")
    return isinstance(model, Mapping) and "_component_" in model


def _detect_rl_format(content: Mapping[str, Any]) -> FileKind | None:
    """Recognize verl's and NeMo-RL's configs by their sections, or by what they inherit from."""
    parents = content.get("defaults")
    if "actor_rollout_ref" in content or re.search(r"ppo_\w*trainer", str(parents)):
        return "verl"
    has_sections = bool(content.keys() & {"policy", "grpo", "loss_fn", "cluster", "checkpointing"})
    is_child = ".yaml" in str(parents) and (has_sections or isinstance(parents, str))
    return "nemo-rl" if is_child or {"policy", "cluster"} <= content.keys() else None


def _detect_config_format(content: Mapping[str, Any], path: Path, *, is_json: bool) -> FileKind:
    settings = dict(flatten_config(content))
    refuse_named_tool(" ".join(settings), path)
    # The order of these checks matters, because the formats share keys.
    if is_torchtune(content):
        return "fine-tuning"
    for kind, keys in _IDENTIFYING_KEYS.items():
        if keys & content.keys():
            return kind
    if {"model_type", "architectures"} & content.keys():
        hint = f'use it in a plan\'s [model] table as file = "{path.name}"'
        raise file_error(path, "is a Hugging Face model config, not a training config", hint)
    if {"job", "training", "model"} <= content.keys() or is_recipe_config(content):
        return "torchtitan"  # written by its `save_config_file`
    if looks_like_training(flatten_sections(content)):
        return "fine-tuning"  # of the user's own program
    if any(key.startswith("fsdp_") for key in content):
        return "fsdp"
    refuse_rl_settings(settings, path)
    if not is_json:
        problem = "is YAML, but not a supported training config"
        raise file_error(path, problem, SUPPORTED_FORMATS_HINT)
    if not _DEEPSPEED_JSON_KEYS & content.keys():
        problem = "is JSON, but has no DeepSpeed key such as train_batch_size"
        raise file_error(path, problem, SUPPORTED_FORMATS_HINT)
    return "deepspeed"


def _parse_toml_tables(text: str, path: Path) -> Mapping[str, Any] | None:
    """Parse TOML text, or return None if it is invalid or has no `[section]` headers."""
    try:
        toml_content = tomllib.loads(text)
    except ValueError as error:
        if path.suffix == ".toml":
            raise file_error(path, f"is not valid TOML: {error}") from None
        return None
    # A script of plain assignments is valid TOML too, but has no tables.
    return toml_content if any(isinstance(v, dict) for v in toml_content.values()) else None


def _parse_json(text: str, path: Path) -> Any:
    """Parse JSON, or a template of it in which some values are still names."""
    with suppress(ValueError):
        return json.loads(text)
    try:
        return json.loads(_JSON_TEMPLATE_TOKEN.sub(_repair_json_token, text))
    except ValueError as error:
        raise file_error(path, f"is not valid JSON: {error}") from None


def _repair_json_token(match: re.Match[str]) -> str:
    """Turn a JSON template token into valid JSON: quote names, drop comments and commas."""
    if literal := match[1] or match[2]:
        return literal
    word = match[3] or ""
    return word if word in _JSON_LITERALS or not word else json.dumps(word)
