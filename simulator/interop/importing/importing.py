"""`import_plan(path)`: a plan from the file of a training library."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.kinds import reader_of
from rehearsal.simulator.interop.importing.room import with_room
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.files import read_text
from rehearsal.simulator.planning.text.overrides import parse_override

_NEVER_LEFT_OUT = ("model", "batch", "cluster")
_MOST_CHANGES = 12


@dataclass(frozen=True, slots=True)
class Imported:
    """Result of `import_plan`.

    Fields:
        text: the plan as TOML, with comments on assumptions and ignored settings.
        faults: validation errors that remain; empty if the plan is valid.
    """

    text: str
    faults: tuple[Fault, ...] = ()

    @property
    def plan(self) -> Plan:
        """The imported plan.

        Raises:
            PlanError: the plan is invalid; see `faults`.
        """
        if self.faults:
            raise PlanError(self.faults)
        return Plan.from_mapping(tomllib.loads(self.text))


def import_plan(
    path: str | os.PathLike[str],
    overrides: Iterable[str] = (),
    arguments: Sequence[str] = (),
) -> Imported:
    """Convert a Megatron-LM, DeepSpeed or torchtitan config to a plan.

    The file is parsed, never executed.

    Args:
        path: a Megatron-LM launch script, a DeepSpeed JSON config or a torchtitan TOML
            config (the format used before 2026).
        overrides: plan keys that the file does not specify, e.g. `cluster.nodes=4`.
        arguments: the script's positional arguments.

    Raises:
        PlanError: the file is not a supported training config.

    >>> import_plan("pretrain.sh", ["cluster.nodes=4"]).text  # doctest: +SKIP
    """
    text = read_text(path)
    draft = Draft(Path(path).name)
    changes = [parse_override(change) for change in overrides]
    for change in changes:
        if change.value is not None:
            draft.set(change.key, change.value)
    try:
        reader_of(text, Path(path), arguments)(text, draft)
    except RecursionError:
        fault = Fault("file", "is nested too deeply", "", 1, 1)
        raise PlanError([fault], os.fspath(path)) from None
    for change in changes:
        draft.values.pop(change.key, None)
        draft.notes.pop(change.key, None)
        draft.set(change.key, change.value)
    faults = _settled(draft)
    if not faults:
        draft = with_room(draft)
    return Imported(draft.text(), faults)


def _settled(draft: Draft) -> tuple[Fault, ...]:
    """Leave details out that a plan refuses, and return what is still wrong."""
    for _ in range(_MOST_CHANGES):
        faults = _faults(draft.mapping())
        refused = [key for fault in faults for key in _details(fault, draft)]
        if not refused:
            return faults
        fault = next(f for f in faults if refused[0] in {f.key, *f.involves})
        draft.drop(
            refused[0], f"removed because the plan would be invalid ({fault.problem})"
        )
    return _faults(draft.mapping())


def _faults(mapping: dict[str, Any]) -> tuple[Fault, ...]:
    try:
        Plan.from_mapping(mapping)
    except PlanError as error:
        return error.faults
    return ()


def _details(fault: Fault, draft: Draft) -> list[str]:
    """Keys of a fault without which the plan is still that of the file."""
    return [
        key
        for key in (fault.key, *fault.involves)
        if key in draft.values and not key.startswith(_NEVER_LEFT_OUT)
    ]
