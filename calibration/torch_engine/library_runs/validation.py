"""Compare a plan's predicted collectives and memory with its exported job in the real library."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from importlib import import_module
from typing import Any, NamedTuple

from rehearsal.calibration.torch_engine.dry_run import DryRunValidation, shorten_step
from rehearsal.calibration.torch_engine.errors import RunError
from rehearsal.calibration.torch_engine.library_runs.collectives import (
    CollectiveComparison,
    compare_large_collectives,
    count_rank_calls,
    small_message_limit,
)
from rehearsal.calibration.torch_engine.library_runs.support import find_versions, select_runner
from rehearsal.calibration.torch_engine.memory_comparison import MemoryComparison
from rehearsal.calibration.torch_engine.plan_key_support import (
    KeyChange,
    format_key_changes,
    iter_key_overrides,
)
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.interop.exporting import export_plan
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.output.reporting.text_layout import wrap_line
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.step_breakdown import CallCounts
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.units import Bytes, format_memory, format_quantity

_SCAN_FALLBACK_NOTE = (
    "the peaks are not comparable. The prediction assumes the fused GPU kernels of Mamba and linear"
    " attention. Without them, as here, Transformers runs a fallback that saves far more."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LibraryRun:
    """A plan's prediction next to one rank's step in the real library, on fake tensors.

    Fields:
        versions: Of the packages that ran.
        predicted, measured: The rank's calls by pattern, axis and size.
        small_limit: Collectives up to this size are counted but not compared [B].
        changes: Plan keys overridden in both the run and the prediction.
        notes: Known reasons why this run differs from one on GPUs.
    """

    name: str
    versions: Mapping[str, str]
    predicted: CallCounts
    measured: CallCounts
    small_limit: Bytes
    peak_memory: MemoryComparison
    changes: tuple[KeyChange, ...]
    notes: tuple[str, ...] = ()

    @property
    def collectives(self) -> tuple[CollectiveComparison, ...]:
        """The large collectives, by pattern and axis."""
        return compare_large_collectives(self.predicted, self.measured, self.small_limit)

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether the bytes and call counts of all large collectives equal the prediction."""
        return all(comparison.is_equal for comparison in self.collectives)

    def _count_small(self, calls: CallCounts) -> int:
        return sum(count for (*_, size), count in calls.items() if size <= self.small_limit)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data."""
        sides = {}
        for side, calls in (("predicted", self.predicted), ("measured", self.measured)):
            rows = (getattr(comparison, side) for comparison in self.collectives)
            ledger = [asdict(row) for row in rows if row.count]
            sides[side] = {"ledger": ledger, "small_calls": self._count_small(calls)}
        return {
            "plan": self.name,
            "ledger_equal": self.is_comm_as_predicted,
            "versions": dict(self.versions),
            **sides,
            "small_limit_bytes": self.small_limit,
            "peak": self.peak_memory.to_json(),
            "changed_keys": [change._asdict() for change in self.changes],
            "notes": list(self.notes),
        }

    def text(self) -> str:
        """Format the report: peak memory, and each collective as predicted and as issued."""
        versions = ", ".join(f"{package} {version}" for package, version in self.versions.items())
        peak = self.peak_memory
        rows = [
            ("", "predicted", "measured", ""),
            ("peak tensor memory", *map(format_memory, peak), f"{100 * peak.error:+.1f} %"),
            *map(_format_collective, self.collectives),
            (
                f"collectives up to {format_quantity(self.small_limit, 'B')}",
                *(str(self._count_small(calls)) for calls in (self.predicted, self.measured)),
                "not compared",
            ),
        ]
        verdict = "equal to" if self.is_comm_as_predicted else "UNEQUAL to"
        lines = [
            f"{self.name}: one step of rank 0 on fake tensors, in {versions}",
            "",
            *("{:<30}{:>20}{:>20}  {}".format(*row).rstrip() for row in rows),
            "",
            *format_key_changes(self.changes),
            *(wrap_line(note, "note: ") for note in self.notes),
            f"large collectives: {verdict} the prediction in bytes and call counts",
        ]
        return "\n".join(lines)

    def __str__(self) -> str:
        """Return the report."""
        return self.text()


def _format_collective(comparison: CollectiveComparison) -> tuple[str, ...]:
    totals = (
        f"{format_quantity(row.bytes, 'B')} in {row.count}" if row.count else "none"
        for row in comparison
    )
    name = f"{comparison.measured.op} {comparison.measured.axis}"
    return name, *totals, "" if comparison.is_equal else "UNEQUAL"


class _ExportedJob(NamedTuple):
    """A plan that passed all checks, with its script and the module that runs it."""

    plan: ResolvedPlan
    changes: tuple[KeyChange, ...]
    script: str
    module: str
    versions: Mapping[str, str]


def validate_in_library(plan: PlanSource) -> LibraryRun:
    """Run a plan's exported job in its training library on fake tensors, and compare.

    This is `simulate validate plan.toml --library`. One rank runs at full size, without a GPU.
    Print the result, or read its `is_comm_as_predicted`, `peak_memory` or `to_json()`.

    Args:
        plan: as for `simulate`. Its `training.library` selects Transformers with
            accelerate, or torchtitan.

    Raises:
        PlanError: names each key that cannot be exported or run on fake tensors.
        RehearsalError: the library is not installed, or it failed.

    >>> validate_in_library("plan.toml").peak_memory.error  # doctest: +SKIP
    """
    name = os.fspath(plan) if isinstance(plan, str | os.PathLike) else "plan"
    return validate_plans([(name, to_plan(plan))]).runs[0]


def validate_plans(plans: Sequence[tuple[str, Plan]]) -> DryRunValidation[LibraryRun]:
    """Run named plans in their libraries, after checking that all of them can run."""
    jobs = [(name, _export(plan)) for name, plan in plans]
    runs: list[LibraryRun] = []
    with Progress("running in the library", len(jobs)) as progress:
        for name, job in jobs:
            progress.update(len(runs), name)
            runs.append(_run(name, job))
    return DryRunValidation(runs, "library")


def _export(plan: Plan) -> _ExportedJob:
    resolved = resolve_plan(plan)
    runner = select_runner(resolved)
    router_changes: tuple[KeyChange, ...] = ()
    if resolved.parallelism.expert > 1:  # fake tensors have no scores to route by
        router_changes = tuple(iter_key_overrides(plan, ("parallelism.expert_imbalance",)))
        balanced = {change.key: change.used for change in router_changes}
        resolved = resolve_plan(plan.replace({**automatic_values(resolved), **balanced}))
    short_plan, batch_changes = shorten_step(resolved)
    changes = router_changes + batch_changes
    script = export_plan(short_plan.source, runner.export_format)
    return _ExportedJob(short_plan, changes, script, runner.module, find_versions(resolved, runner))


def _run(name: str, exported: _ExportedJob) -> LibraryRun:
    try:
        # The libraries' warnings address authors of training code, not our users.
        with warnings.catch_warnings(action="ignore"):
            # Imported by name, because it loads torch.
            runner = import_module(f"{__package__}.{exported.module}")
            step = runner.run_job(exported.plan, exported.script)
    except RehearsalError:
        raise
    except Exception as error:
        reason = str(error).strip().partition("\n")[0]
        library = next(iter(exported.versions))
        message = f"{name}: {library} failed on fake tensors: {type(error).__name__}: {reason}"
        raise RunError(message) from error
    job = build_job(exported.plan)
    memory = find_peak(job, ranks=(0,)).breakdown
    return LibraryRun(
        name=name,
        versions=exported.versions,
        predicted=count_rank_calls(job),
        measured=step.calls,
        small_limit=small_message_limit(exported.plan),
        peak_memory=MemoryComparison(memory.allocated - memory.workspace, step.peak_bytes),
        changes=exported.changes,
        notes=(_SCAN_FALLBACK_NOTE,) if _has_scan(exported.plan) else (),
    )


def _has_scan(plan: ResolvedPlan) -> bool:
    return any(op.name == "state" for layer in plan.built_model.layers for op in layer.operators)
