"""`import_plan(path)`: a plan from the file of a training library."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.files import CONFIG_SUFFIXES, Files
from rehearsal.simulator.interop.importing.jobs import read_job
from rehearsal.simulator.interop.importing.kinds import load
from rehearsal.simulator.interop.importing.room import with_room
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import parse_override

_NEVER_LEFT_OUT = ("model.", "batch.", "cluster.")
_DEGREES = {f"parallelism.{name}" for name in ("tensor", "pipeline", "context", "expert")}
_MOST_CHANGES = 12


@dataclass(frozen=True, slots=True)
class Imported:
    """Result of `import_plan`.

    Fields:
        text: the plan as TOML, with comments on assumptions and ignored settings.
        faults: validation errors that remain; empty if the plan is valid.
        warnings: guesses and ignored settings that may make the plan differ from the
            job in its model, batch, layout or precision.
    """

    text: str
    faults: tuple[Fault, ...] = ()
    warnings: tuple[str, ...] = ()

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
    *,
    others: Iterable[str | os.PathLike[str]] = (),
) -> Imported:
    """Convert the launch script, configs or log of a training job to a plan.

    The files are parsed, never executed.

    Args:
        path: a Megatron-LM or Hugging Face Trainer launch script, a Megatron-LM log, or
            a config of DeepSpeed, torchtitan, accelerate, Axolotl, LLaMA-Factory or
            torchtune.
        overrides: plan keys that the files do not specify, e.g. `cluster.nodes=4`.
        arguments: the script's positional arguments.
        others: more files of the same job, such as its DeepSpeed config.

    Raises:
        PlanError: the files describe no supported job.

    >>> import_plan("pretrain.sh", ["cluster.nodes=4"]).text  # doctest: +SKIP
    """
    paths = [Path(each) for each in (path, *others)]
    changes = [parse_override(change) for change in overrides]
    draft = Draft(paths[0].name)
    for change in changes:
        draft.set(change.key, change.value)
    draft.fixed = frozenset(draft.values)
    try:
        read_job(_files(paths, arguments), arguments, draft)
    except RecursionError:
        fault = Fault("file", "is nested too deeply", "", 1, 1)
        raise PlanError([fault], os.fspath(path)) from None
    draft = draft.without(*(change.key for change in changes if change.value is None))
    faults = tuple(draft.faults) or _settled(draft)
    if not faults and draft.may_grow:
        draft = with_room(draft)
    return Imported(draft.text(), faults, draft.warnings())


def _files(paths: Sequence[Path], arguments: Sequence[str]) -> Files:
    """The job's files. Arguments name more of them, unless a script reads them."""
    files = Files(paths)
    if files.get("script") is None:
        return Files([*paths, *map(Path, arguments)]) if arguments else files
    for word in arguments:
        if word.endswith(CONFIG_SUFFIXES):
            with suppress(PlanError):  # it may be a data file
                paths = [*paths, load(Path(word)).path]
    return Files(paths)


def _settled(draft: Draft) -> tuple[Fault, ...]:
    """Leave details out that a plan refuses, and return what is still wrong."""
    for _ in range(_MOST_CHANGES):
        faults = _faults(draft.mapping())
        refused = [key for fault in faults for key in _details(fault, draft)]
        if not refused:
            return faults
        fault = next(f for f in faults if refused[0] in {f.key, *f.involves})
        draft.drop(refused[0], f"removed because the plan would be invalid ({fault.problem})")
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
        if key in draft.values.keys() - draft.fixed - _DEGREES
        and not key.startswith(_NEVER_LEFT_OUT)
    ]
