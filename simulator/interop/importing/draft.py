"""An imported plan in the making: its keys, its guesses and what it leaves out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.interop.importing.numbers import integer
from rehearsal.simulator.planning.text.dumping import to_toml, toml_comment, toml_value

_TABLES = ("model", "batch", "parallelism", "training", "synchronization", "cluster", "run")
_GUESS = "assumed"

CONVERGENCE = "affects convergence, not step time"
DATA_LOADING = "data loading is assumed not to stall training (to limit it, set cluster.read_rate)"
OUTSIDE_STEP = "outside the training step (logging, checkpoints, evaluation, profiling)"
LAUNCHER = "launcher, rendezvous and initialization options"
NEGLIGIBLE = "negligible effect on step time"
DENSE_LAYERS_FIRST = "the dense layers are modelled before the MoE layers, not between"
UNRECOGNIZED = "not recognized; may change the model, batch, layout or precision"
UNKNOWN_VALUE = "the value is only known when the script runs, so it is ignored"


@dataclass()
class Draft:
    """What is known of a plan so far.

    Fields:
        source: names of the files that it is made from.
        values: by dotted key, as TOML has them.
        notes: by dotted key: what was assumed, or where a value is from.
        fixed: the keys that the user set, which no reader changes.
        left: settings without a plan key, each with the reason.
        lost: those of them that change the job, and so get a warning.
        faults: why the files describe no complete job.
        title: what reports are headed with.
        context: the text of the files, which may name a GPU.
        is_batch_local: whether the batch is that of a replica, and grows with them.
        may_grow: whether guesses may be changed so that the job fits in memory.
    """

    source: str
    values: dict[str, Any] = field(default_factory=dict)
    notes: dict[str, str] = field(default_factory=dict)
    fixed: frozenset[str] = frozenset()
    left: list[tuple[str, str]] = field(default_factory=list)
    lost: list[tuple[str, str]] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    title: str = ""
    context: str = ""
    is_batch_local: bool = False
    may_grow: bool = True

    def set(self, key: str, value: Any, note: str = "") -> None:
        """Give a key a value, None for nothing, and say why if that is not plain."""
        if value is None or key in self.fixed:
            return
        self.values[key] = value
        self.notes.pop(key, None)
        if note:
            self.notes[key] = note

    def assume(self, key: str, value: Any, note: str) -> None:
        """Give a key a value unless it has one."""
        if key not in self.values:
            self.set(key, value, note)

    def guess(self, key: str, value: Any, remark: str) -> None:
        """The same with a warning, for a value that the files do not state."""
        self.assume(key, value, f"{_GUESS}: {remark}; change with --set {key}=…")

    def is_guess(self, key: str) -> bool:
        """Whether the value of a key was guessed."""
        return self.notes.get(key, "").startswith(_GUESS)

    def without(self, *keys: str) -> Draft:
        """A copy that lacks some keys."""
        return replace(
            self,
            values={k: v for k, v in self.values.items() if k not in keys},
            notes={k: v for k, v in self.notes.items() if k not in keys},
        )

    def leave(self, line: str, reason: str) -> None:
        """List a setting that has no plan key and does not change the job."""
        self.left.append((line, reason))

    def lose(self, line: str, reason: str) -> None:
        """List a setting that may change the job, with a warning."""
        self.leave(line, reason)
        self.lost.append((line, reason))

    def drop(self, key: str, reason: str) -> None:
        """Take a key out again, with a warning."""
        name = key.partition(".")[2]
        self.lose(f"{name} = {toml_value(self.values.pop(key))}", reason)
        self.notes.pop(key, None)

    @property
    def has_model(self) -> bool:
        """Whether the user named the model, which then replaces that of the files."""
        return bool({"model.name", "model.file"} & self.fixed)

    def lacks_model(self, problem: str) -> None:
        """Record that the architecture is unknown, unless the user has given it."""
        if not self.has_model and "model.family" not in self.fixed:
            remedy = (
                "add --set model.name=… with a repository id or a name from `simulate"
                " list models`, or --set model.file=config.json"
            )
            self.faults.append(Fault("model", problem, remedy))

    def warnings(self) -> tuple[str, ...]:
        """One line for each guess, and for each reason why settings were lost."""
        guesses = (
            f"{key} = {toml_value(value)} is {self.notes[key]}"
            for key, value in self.values.items()
            if self.is_guess(key)
        )
        losses = (
            f"{', '.join(lines)}: {reason}" for reason, lines in _by_reason(self.lost).items()
        )
        # Comments have no control characters, which a terminal would interpret.
        return tuple(toml_comment(line)[2:] for line in (*guesses, *losses))

    def number(self, key: str, default: int = 1) -> int:
        """A whole number of the plan so far."""
        value = integer(self.values.get(key))
        return default if value is None else value

    def mapping(self) -> dict[str, Any]:
        """Tables as a plan takes them."""
        tables: dict[str, Any] = {"title": self.title} if self.title else {}
        for key, value in self.values.items():
            *path, name = key.split(".")
            table = tables
            for part in path:
                table = table.setdefault(part, {})
            table[name] = value
        return tables

    def text(self) -> str:
        """The plan as TOML, with a comment on all that was assumed or left out."""
        heading = (
            f"Generated by `simulate import {self.source}`.",
            "An inline comment marks a value that was assumed or derived.",
        )
        tables = self.mapping()
        ordered = {name: tables[name] for name in _TABLES if name in tables} | tables
        left = "".join(f"{line}\n" for line in _grouped(self.left, self.source))
        return to_toml(ordered, heading, self.notes) + left


def _by_reason(left: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    groups: dict[str, dict[str, None]] = {}
    for line, reason in left:
        groups.setdefault(reason, {})[" ".join(line.split())] = None
    return {reason: list(lines) for reason, lines in groups.items()}


def _grouped(left: Iterable[tuple[str, str]], source: str) -> Iterator[str]:
    """Comments on the settings without a key, one line each, grouped by reason."""
    groups = _by_reason(left)
    if groups:
        yield ""
        yield toml_comment(f"These settings of {source} have no equivalent plan key.")
    for reason, lines in groups.items():
        yield "#"
        yield toml_comment(f"{reason[:1].upper()}{reason[1:]}:")
        yield from (toml_comment(f"  {line}") for line in lines)
