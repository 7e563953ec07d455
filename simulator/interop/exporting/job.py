"""A plan whose automatic values are resolved, as the writers of each format see it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from textwrap import wrap
from typing import Any

from rehearsal.models.model import Model
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.dumping import toml_value
from rehearsal.simulator.prediction.budget.cost import num_steps

_TRIAL_STEPS = 100
_WIDTH = 86  # of a comment


@dataclass(frozen=True, slots=True)
class Job:
    """What is exported, and what the writer has found out about it.

    Fields:
        plan: with the target as its library, and no automatic values left.
        target: the name of the format, for messages.
        stages: transformer layers of each virtual pipeline stage.
        has_slurm: whether a script gets a Slurm header.
        faults: settings that the format cannot express; writers append to it.
        notes: comments for the user; writers add to it with `note`.
    """

    plan: Plan
    target: str
    stages: tuple[int, ...]
    has_slurm: bool = False
    faults: list[Fault] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def model(self) -> Model:
        """The model."""
        return self.plan.build_model()

    @property
    def per_node(self) -> int:
        """Processes on each node [1]."""
        return self.plan.cluster.devices_per_node

    @property
    def nodes(self) -> int:
        """Nodes that the job uses [1]."""
        return self.plan.cluster.nodes

    @property
    def steps(self) -> int:
        """Optimizer steps of `[run]`, or of a short trial without that table [1]."""
        return num_steps(self.plan) if self.plan.run else _TRIAL_STEPS

    @property
    def bucket_elements(self) -> int:
        """Gradient elements in a bucket [1]."""
        size = 4 if self.plan.training.gradient_precision == "fp32" else 2
        return max(1, round(self.plan.synchronization.bucket / size))

    def note(self, *lines: str) -> None:
        """Add comments for the user."""
        self.notes.extend(lines)

    def value(self, key: str) -> Any:
        """The value of a dotted key."""
        return value_of(self.plan, key)

    def refuse(self, key: str, remedy: str = "remove the key") -> None:
        """Record that the format cannot express the value of a key."""
        problem = f"cannot export {toml_value(self.value(key))} to {self.target}"
        self.faults.append(Fault(key, problem, remedy))

    def refuse_model(self, reason: str) -> None:
        """Record that the format cannot express the model."""
        key = next(k for k in ("file", "name", "family") if getattr(self.plan.model, k))
        problem = f"cannot export {self.model.name} to {self.target}: {reason}"
        remedy = "export to deepspeed or accelerate, which take any model"
        self.faults.append(Fault(f"model.{key}", problem, remedy))

    def require(self, key: str, *allowed: object) -> None:
        """Record an error unless a key has one of the allowed values."""
        if self.value(key) not in allowed:
            self.refuse(key, f"use {' or '.join(map(toml_value, allowed))}")

    def named(self, key: str, names: Mapping[Any, tuple[str, ...]]) -> str:
        """The library's name for the value of a key; an error if it has none."""
        self.require(key, *names)
        return names.get(self.value(key), ("",))[0]

    def comments(self) -> list[str]:
        """Lines that describe the job. They contain no line breaks."""
        plan, device = self.plan, self.plan.build_cluster().device.name
        lines = [
            *([f"Title: {plan.title}"] if plan.title else []),
            (
                f"Exported by Rehearsal: {self.model.name} on {self.nodes} x"
                f" {self.per_node} {device}, with the settings of"
                f' library = "{plan.training.library}".'
            ),
        ]
        if len(self.stages) > 1:
            counts = ", ".join(map(str, self.stages))
            lines += wrap(f"Layers per stage: {counts}.", _WIDTH)
        return [_one_line(line) for line in (*lines, *self.notes)]


def value_of(plan: Plan, key: str) -> Any:
    """The value of a dotted key in a plan."""
    section, name = key.split(".")
    return getattr(getattr(plan, section), "global_" if name == "global" else name)


def _one_line(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text)
