"""Collect the values, guesses and ignored settings of a plan during import."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from math import prod
from typing import Any, NamedTuple, TypeVar

from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.errors import PlanIssue, RehearsalError
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.interop.importing.questions import Question
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.output.reporting.guess_notes import (
    build_dropped_finding,
    build_guess_finding,
)
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_setup.model_builder import FINETUNING_KEYS, build_model
from rehearsal.simulator.planning.rules.model import check_model
from rehearsal.simulator.planning.sections.imported import DroppedSetting, Guess, Transport
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.text.toml_writer import (
    TomlRows,
    to_toml,
    to_written_tables,
    toml_comment,
    toml_value,
)
from rehearsal.units import format_quantity

_Reason = TypeVar("_Reason")
_SECTION_ORDER = (
    "model",
    "batch",
    "parallelism",
    "training",
    "rollout",
    "synchronization",
    "cluster",
    "run",
)
GROUPS_KEY = "cluster.groups"
_MEMORY_KEY_PREFIXES = (
    *("training.offload", "training.optimizer", "parallelism.zero"),
    *("parallelism.shard", "parallelism.recompute", "parallelism.layers", "parallelism.stages"),
)
"""The keys without which a job's peak memory is another."""
_IMPORTED_HEADER = (
    "Reports repeat each entry until you change its key, here or with --set.",
    "Delete an entry to confirm it as it is.",
)

REASON_CONVERGENCE = "affects convergence, not step time"
REASON_DATA_LOADING = (
    "data loading is assumed not to stall training (to limit it, set cluster.read_rate)"
)
REASON_OUTSIDE_STEP = "outside the training step (logging, checkpoints, evaluation, profiling)"
REASON_LAUNCHER = "launcher, rendezvous and initialization options"
REASON_NEGLIGIBLE = "negligible effect on step time"
REASON_DENSE_LAYERS_FIRST = "the dense layers are modelled before the MoE layers, not between"
REASON_UNRECOGNIZED = "not recognized; may change the model, batch, layout or precision"
REASON_UNKNOWN_PROGRAM = "options of this program are not known"
REASON_MISSING_CONFIG = "this config was not found; pass it with --with FILE"
REASON_UNKNOWN_VALUE = "the value is only known when the script runs, so it is ignored"


def find_reason(
    name: str, patterns_by_reason: Mapping[_Reason, str], value: str = ""
) -> _Reason | None:
    """Return the first reason that has a glob pattern for an option's name, or for `name=value`.

    >>> find_reason("lr_decay", {"logging": "log* wandb_*", "convergence": "lr lr_*"})
    'convergence'
    """
    for reason, patterns in patterns_by_reason.items():
        for pattern in patterns.split():
            if fnmatchcase(f"{name}={value}" if "=" in pattern else name, pattern):
                return reason
    return None


class KeyNote(NamedTuple):
    """How a key got its value.

    Fields:
        remark: Why it was guessed, or else what it was derived from.
        setting: The job's own setting that it stands for, if that has another name.
    """

    remark: str
    is_guess: bool = False
    setting: str = ""

    def to_comment(self, key: str) -> str:
        """Return the comment on the key's line of the plan."""
        if self.is_guess:
            return f"assumed: {self.remark}; change with --set {key}=…"
        return self.remark


@dataclass
class PlanBuilder:
    """Collects the values, guesses and warnings of a plan while a job is imported.

    Fields:
        source: The name of the imported file.
        values: TOML values by dotted key.
        notes: What was assumed, or where a value comes from, by dotted key.
        user_keys: Keys given with `--set`, which the job's files cannot override.
        ignored: Settings without a plan key, each with the reason.
        dropped: The ignored settings that may change the job, but hardly its memory verdict.
        questions: The settings that can change the verdict and that the plan lacks.
        open_questions: An error for each question whose key the user has not stated.
        paged_setting: The setting, if any, by which the optimizer's state leaves a full GPU.
        transport: The transport between nodes that the job's environment selects.
        max_prompt_length: The longest prompt that an RL job accepts.
        issues: Errors that leave the plan incomplete.
        source_text: The text of all files, searched for GPU names and counts.
        is_batch_local: Whether the global batch size grows with the DP size.
        may_resize: Whether guesses may change so that the job fits in memory.
        guesses: The value that a reader guessed for each key, even if it was changed later.
        revisions: What replaces each guess that made the plan invalid; None if it is removed.
    """

    source: str
    values: dict[str, Any] = field(default_factory=dict)
    notes: dict[str, KeyNote] = field(default_factory=dict)
    user_keys: frozenset[str] = frozenset()
    ignored: list[tuple[str, str]] = field(default_factory=list)
    dropped: list[DroppedSetting] = field(default_factory=list)
    questions: list[tuple[str, Question]] = field(default_factory=list)
    open_questions: list[PlanIssue] = field(default_factory=list)
    paged_setting: str = ""
    transport: Transport | None = None
    max_prompt_length: int | None = None
    issues: list[PlanIssue] = field(default_factory=list)
    title: str = ""
    source_text: str = ""
    is_batch_local: bool = False
    may_resize: bool = True
    guesses: dict[str, Any] = field(default_factory=dict)
    revisions: dict[str, Any] = field(default_factory=dict)

    def set(self, key: str, value: Any, note: str = "") -> None:
        """Set a plan key and its comment, unless the user set the key or `value` is None."""
        self._set(key, value, KeyNote(note) if note else None)

    def set_from(self, key: str, value: Any, setting: str) -> None:
        """Set a plan key that a setting of the job implies."""
        self._set(key, value, KeyNote(f"from {setting}", setting=setting))

    def update(self, key: str, value: Any) -> None:
        """Give a key another value, which remains a guess if it was one."""
        self._set(key, value, self.notes.get(key))

    def _set(self, key: str, value: Any, note: KeyNote | None) -> None:
        if value is None or key in self.user_keys:
            return
        self.values[key] = value
        self.notes.pop(key, None)
        if note:
            self.notes[key] = note

    def unset(self, key: str) -> None:
        """Remove a plan key, unless the user set it."""
        if key not in self.user_keys:
            self.values.pop(key, None)
            self.notes.pop(key, None)

    def set_default(self, key: str, value: Any, note: str) -> None:
        """Set a key unless it already has a value."""
        if key not in self.values:
            self.set(key, value, note)

    def guess(self, key: str, value: Any, remark: str) -> None:
        """Set an unset plan key to a guess, with a warning that the job's files omit it."""
        if key in self.values or value is None:
            return
        self.guesses[key] = value
        if self.revisions.get(key) is not None:
            remark += f", but {toml_value(value)} would make the plan invalid"
            value = self.revisions[key]
        self._set(key, value, KeyNote(remark, is_guess=True))

    def replace_with_guess(self, key: str, value: Any, remark: str) -> None:
        """Set a plan key to a guess in place of its current value."""
        del self.values[key]
        self.guess(key, value, remark)

    def set_parallel_size(self, axis: str, size: int | None) -> None:
        """Set the size of an axis such as `tensor`, unless it is unknown or 1."""
        if size and size > 1:
            self.set(f"parallelism.{axis}", size)

    def is_guess(self, key: str) -> bool:
        """Return whether the value of a key was guessed."""
        return key in self.notes and self.notes[key].is_guess

    def copy_without(self, *keys: str) -> PlanBuilder:
        """Return a copy without some keys. It shares the lists of ignored settings and issues."""
        return replace(
            self,
            values={key: value for key, value in self.values.items() if key not in keys},
            notes={key: value for key, value in self.notes.items() if key not in keys},
        )

    def ignore(self, line: str, reason: str) -> None:
        """Record a setting that has no plan key and does not change the job."""
        self.ignored.append((line, reason))

    def warn(self, line: str, reason: str, key: str = "") -> None:
        """Record an ignored setting that may change the job, with a warning in every report.

        Args:
            key: The plan key, if any, that silences the warning once it is set.
        """
        if key not in self.values:
            self.ignore(line, reason)
            self.dropped.append(DroppedSetting(line, reason, key))

    def ask(self, line: str, question: Question) -> None:
        """Record a setting that can change the memory verdict, and that the plan lacks."""
        self.questions.append((line, question))

    def drop(self, key: str, reason: str) -> None:
        """Remove a key from the imported plan, with `reason` as a warning or as a question."""
        is_decisive = key.startswith(_MEMORY_KEY_PREFIXES) and not self.is_guess(key)
        line = f"{key.partition('.')[2]} = {toml_value(self.values.pop(key))}"
        note = self.notes.pop(key, KeyNote(""))
        if is_decisive:
            question = Question(key, reason, "with a valid value, or empty to do without")
            self.ask(note.setting or line, question)
        else:
            self.warn(line, reason, key)

    @property
    def has_user_model(self) -> bool:
        """Whether the user named a model with `--set`, overriding the one in the job's files."""
        return bool({"model.name", "model.file"} & self.user_keys)

    @property
    def has_user_architecture(self) -> bool:
        """Whether the user named a model or a model family."""
        return self.has_user_model or "model.family" in self.user_keys

    def build_shape(self) -> TransformerShape | None:
        """Return the shape of the plan's model; None if it is no transformer, or is invalid."""
        # A config.json needs a length, which an RL plan leaves to its rollout.
        keys: dict[str, Any] = {"sequence_length": 1, **self.to_mapping().get("model", {})}
        keys.pop("images_per_sample", None)  # they may not fit that length
        for key in FINETUNING_KEYS:  # `--set` may state one before the job's LoRA rank is read
            keys.pop(key, None)
        try:
            section = ModelSection(**keys)
            return None if any(check_model(section)) else build_model(section).shape
        except (ValueError, RehearsalError):  # validation explains it
            return None

    def has_experts(self) -> bool:
        """Return whether the plan's model, by its dimensions or its name, has MoE layers."""
        return "model.experts" in self.values or bool(
            (shape := self.build_shape()) and shape.experts
        )

    def count_layers(self) -> int:
        """Return the layers of the plan's model, or 1 if they are unknown."""
        shape = None if "model.layers" in self.values else self.build_shape()
        return shape.layers if shape else self.get_int("model.layers")

    def report_unknown_model(self, problem: str) -> None:
        """Record that the architecture is unknown, unless the user has given it."""
        if not self.has_user_architecture:
            hint = (
                "add --set model.name=… with a repository id or a name from `simulate"
                " list models`, or --set model.file=config.json"
            )
            self.issues.append(PlanIssue("model", problem, hint))

    def list_findings(self) -> list[Finding]:
        """Return a finding per guessed value, and per reason for dropping settings."""
        guesses = map(build_guess_finding, self._list_guesses())
        return [*guesses, *map(build_dropped_finding, self._group_dropped())]

    def _list_guesses(self) -> list[Guess]:
        """Return the guessed values, each with its reason."""
        return [
            Guess(key, value, self.notes[key].remark)
            for key, value in self.values.items()
            if self.is_guess(key)
        ]

    def _group_dropped(self) -> list[DroppedSetting]:
        """Return one entry for each reason for which settings were dropped."""
        keys = {entry.reason: entry.key for entry in self.dropped}
        grouped = _group_by_reason((entry.setting, entry.reason) for entry in self.dropped)
        return [
            DroppedSetting(", ".join(lines), reason, keys[reason])
            for reason, lines in grouped.items()
        ]

    def _format_imported_table(self) -> str:
        """Return the `[imported]` table, with one line per entry so that each is easy to delete."""
        table: dict[str, Any] = {"format": 3}
        if self.transport:
            table["transport"] = self.transport
        if self.max_prompt_length and self.is_guess("rollout.prompt_length"):
            table["max_prompt_length"] = self.max_prompt_length
        for name, entries in (
            ("guesses", self._list_guesses()),
            ("dropped", self._group_dropped()),
        ):
            if entries:
                table[name] = TomlRows([_to_printable(entry._asdict()) for entry in entries])
        return to_toml({"imported": table}, _IMPORTED_HEADER)

    def get_int(self, key: str, default: int = 1) -> int:
        """Return the integer value of a key, or `default`."""
        value = parse_int(self.values.get(key))
        return default if value is None else value

    def list_device_names(self) -> list[str]:
        """Return the GPU types that are set so far, in rank order. They may be invalid."""
        groups = self.values.get(GROUPS_KEY)
        if not isinstance(groups, list | tuple):
            return [str(self.values.get("cluster.device"))]
        tables = (group for group in groups if isinstance(group, Mapping))
        return [str(table.get("device")) for table in tables if table.get("nodes")]

    @property
    def traits(self) -> Traits:
        """The traits of the job's library; the default ones until it is set."""
        library = LIBRARIES.get(str(self.values.get("training.library")))
        return library.traits if library else Traits()

    @property
    def num_gpus(self) -> int:
        """The number of GPUs in the cluster, as far as it is set."""
        return self.get_int("cluster.nodes") * self.get_int("cluster.gpus_per_node")

    @property
    def gpus_per_replica(self) -> int:
        """TP x PP x CP, as far as these are set."""
        axes = ("tensor", "pipeline", "context")
        return prod(max(1, self.get_int(f"parallelism.{axis}")) for axis in axes)

    @property
    def dp_size(self) -> int:
        """The number of data-parallel replicas that the cluster holds."""
        return max(1, self.num_gpus // self.gpus_per_replica)

    def set_bucket(self, num_elements: int) -> None:
        """Set the gradient bucket, which libraries size in elements and plans in bytes."""
        precision = self.values.get("training.precision")
        gradient_dtype = self.values.get("training.gradient_precision", precision)
        dtype_bytes = 4 if gradient_dtype in {"fp32", "tf32"} else 2
        self.set(
            "synchronization.bucket", format_quantity(float(num_elements * dtype_bytes), "B", 3)
        )

    def to_mapping(self) -> dict[str, Any]:
        """Return the plan's dotted-key values as nested dicts, one per section."""
        sections: dict[str, Any] = {"title": self.title} if self.title else {}
        for key, value in self.values.items():
            *path, name = key.split(".")
            section = sections
            for section_name in path:
                section = section.setdefault(section_name, {})
            section[name] = to_written_tables(value)
        return sections

    def to_text(self) -> str:
        """Return the plan as TOML, with comments on assumed and ignored settings."""
        header = (
            f"Generated by `simulate import {self.source}`.",
            "An inline comment marks a value that was assumed or derived.",
        )
        sections = self.to_mapping()
        ordered_sections = {
            name: sections[name] for name in _SECTION_ORDER if name in sections
        } | sections
        comments = {key: note.to_comment(key) for key, note in self.notes.items()}
        plan_text = to_toml(ordered_sections, header, comments)
        footer = "".join(f"{line}\n" for line in _ignored_comments(self.ignored, self.source))
        return f"{plan_text}\n{self._format_imported_table()}{footer}"


def _to_printable(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of an entry, without an empty key or control characters."""
    return {
        name: toml_comment(value)[2:] if name in {"setting", "reason"} else value
        for name, value in fields.items()
        if name != "key" or value
    }


def _group_by_reason(ignored: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    # The inner dictionaries are ordered sets.
    settings_by_reason: dict[str, dict[str, None]] = {}
    for setting_text, reason in ignored:
        settings_by_reason.setdefault(reason, {})[" ".join(setting_text.split())] = None
    return {reason: list(lines) for reason, lines in settings_by_reason.items()}


def _ignored_comments(ignored: Iterable[tuple[str, str]], source: str) -> Iterator[str]:
    """Yield one comment line for each ignored setting, grouped by reason."""
    settings_by_reason = _group_by_reason(ignored)
    if settings_by_reason:
        yield ""
        yield toml_comment(f"These settings of {source} have no equivalent plan key.")
    for reason, lines in settings_by_reason.items():
        yield "#"
        yield toml_comment(f"{reason[:1].upper()}{reason[1:]}:")
        yield from (toml_comment(f"  {setting_text}") for setting_text in lines)
