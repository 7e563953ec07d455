"""Import a plan from the launch script, configs or log of a training job."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.importing.file_formats import load_input_file
from rehearsal.simulator.interop.importing.job_files import CONFIG_SUFFIXES, JobFiles
from rehearsal.simulator.interop.importing.jobs import _read_job
from rehearsal.simulator.interop.importing.memory_fit import resize_to_fit
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import parse_override

_ESSENTIAL_PREFIXES = ("model.", "batch.", "cluster.")
_PARALLEL_SIZE_KEYS = {
    f"parallelism.{name}" for name in ("tensor", "pipeline", "context", "expert")
}
_MAX_DROPPED_KEYS = 12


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
    faults: tuple[PlanIssue, ...] = ()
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
    paths = [Path(file_path) for file_path in (path, *others)]
    parsed_overrides = [parse_override(override) for override in overrides]
    builder = PlanBuilder(paths[0].name)
    for override in parsed_overrides:
        builder.set(override.key, override.value)
    builder.user_keys = frozenset(builder.values)
    try:
        _read_job(_collect_files(paths, arguments), arguments, builder)
    except RecursionError:
        issue = PlanIssue("file", "is nested too deeply", "", 1, 1)
        raise PlanError([issue], os.fspath(path)) from None
    builder = builder.copy_without(
        *(override.key for override in parsed_overrides if override.value is None)
    )
    issues = tuple(builder.issues) or _drop_invalid_keys(builder)
    if not issues and builder.may_resize:
        builder = resize_to_fit(builder)
    return Imported(builder.to_text(), issues, builder.warnings())


def _collect_files(paths: Sequence[Path], arguments: Sequence[str]) -> JobFiles:
    """Load the job's files; without a script, the arguments are further files."""
    files = JobFiles(paths)
    if files.get("script") is None:
        return JobFiles([*paths, *map(Path, arguments)]) if arguments else files
    for argument in arguments:
        if argument.endswith(CONFIG_SUFFIXES):
            with suppress(PlanError):  # it may be a data file
                paths = [*paths, load_input_file(Path(argument)).path]
    return JobFiles(paths)


def _drop_invalid_keys(builder: PlanBuilder) -> tuple[PlanIssue, ...]:
    """Drop optional keys that make the plan invalid; return the remaining issues."""
    for _ in range(_MAX_DROPPED_KEYS):
        issues = _validate(builder.to_mapping())
        droppable = [key for issue in issues for key in _droppable_keys(issue, builder)]
        if not droppable:
            return issues
        issue = next(
            candidate
            for candidate in issues
            if droppable[0] in {candidate.key, *candidate.related_keys}
        )
        builder.drop(droppable[0], f"removed because the plan would be invalid ({issue.problem})")
    return _validate(builder.to_mapping())


def _validate(mapping: dict[str, Any]) -> tuple[PlanIssue, ...]:
    try:
        Plan.from_mapping(mapping)
    except PlanError as error:
        return error.faults
    return ()


def _droppable_keys(issue: PlanIssue, builder: PlanBuilder) -> list[str]:
    """Return the keys of an issue that can be dropped without changing the job."""
    return [
        key
        for key in (issue.key, *issue.related_keys)
        if key in builder.values.keys() - builder.user_keys - _PARALLEL_SIZE_KEYS
        and not key.startswith(_ESSENTIAL_PREFIXES)
    ]
