"""`simulate validate --dry-run`: a plan's collectives and memory, without hardware."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from importlib import import_module
from typing import Any, NamedTuple

from rehearsal.calibration.torch_engine.errors import require_torch
from rehearsal.calibration.torch_engine.plan_keys import Change, as_run, change_lines, removed_keys
from rehearsal.calibration.torch_engine.refusals import refuse
from rehearsal.calibration.torch_engine.task import DROPOUT, assign, ledger_of
from rehearsal.calibration.torch_engine.validation import ledger_lines, unequal_rows
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.defaults import automatic_values
from rehearsal.simulator.prediction.memory.peak import peak
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.step.job import prepare
from rehearsal.topologies.units import Bytes, format_memory


class Sizes(NamedTuple):
    """Memory of one rank.

    Fields:
        predicted, measured: bytes of tensors [B].
    """

    predicted: Bytes
    measured: Bytes

    @property
    def error(self) -> float:
        """Predicted / measured - 1 [1]."""
        return self.predicted / self.measured - 1

    def to_json(self) -> dict[str, float]:
        """Plain data."""
        return {
            "predicted_bytes": self.predicted,
            "measured_bytes": self.measured,
            "error": self.error,
        }

    def __str__(self) -> str:
        """Three columns of the report."""
        predicted, measured = map(format_memory, self)
        return f"{predicted:>12}{measured:>12}{100 * self.error:>+8.1f} %"


@dataclass(frozen=True, slots=True, kw_only=True)
class DryRun:
    """A plan's prediction beside one step on fake tensors.

    Fields:
        name: of the plan, as it was given.
        predicted, measured: the ledgers of all ranks.
        states: of each pipeline rank, during the optimizer step.
        peaks: of each pipeline rank, all tensors.
        changes: to the plan, on both sides.
    """

    name: str
    predicted: tuple[LedgerRow, ...]
    measured: tuple[LedgerRow, ...]
    states: tuple[Sizes, ...]
    peaks: tuple[Sizes, ...]
    changes: tuple[Change, ...]

    @property
    def is_ledger_equal(self) -> bool:
        """Whether bytes and counts are the same in every row."""
        return not unequal_rows(self.predicted, self.measured)

    def to_json(self) -> dict[str, Any]:
        """Plain data."""
        return {
            "plan": self.name,
            "ledger_equal": self.is_ledger_equal,
            "predicted": {"ledger": [asdict(row) for row in self.predicted]},
            "measured": {"ledger": [asdict(row) for row in self.measured]},
            "pipeline_ranks": [
                {"states": states.to_json(), "peak": most.to_json()}
                for states, most in zip(self.states, self.peaks, strict=True)
            ],
            "changed_keys": [change._asdict() for change in self.changes],
        }

    def text(self) -> str:
        """Memory by pipeline rank, the changes, and the ledger."""
        columns = f"{'predicted':>12}{'measured':>12}{'error':>10}"
        ranks = enumerate(zip(self.states, self.peaks, strict=True))
        return "\n".join(
            [
                f"{self.name}: dry run on fake tensors, one rank per pipeline stage",
                "",
                f"{'':<8}{'model states':>34}{'peak tensor memory':>34}",
                f"{'PP rank':<8}{columns}{columns}",
                *(f"{rank:<8}{states}{most}" for rank, (states, most) in ranks),
                "error = predicted / measured - 1",
                "",
                *change_lines(self.changes),
                *ledger_lines(self.measured, unequal_rows(self.predicted, self.measured)),
            ]
        )


@dataclass(frozen=True, slots=True)
class DryRuns:
    """The dry runs of several plans."""

    runs: Sequence[DryRun]

    @property
    def is_ledger_equal(self) -> bool:
        """Whether all plans issued the predicted collectives."""
        return all(run.is_ledger_equal for run in self.runs)

    def to_json(self) -> dict[str, Any]:
        """Plain data."""
        return {
            "ledger_equal": self.is_ledger_equal,
            "dry_run": True,
            "plans": [run.to_json() for run in self.runs],
        }

    def text(self) -> str:
        """One report after the other."""
        return "\n\n".join(run.text() for run in self.runs)


def dry_runs(plans: Sequence[tuple[str, Plan]]) -> DryRuns:
    """Dry-run named plans; an unsupported one is reported before any runs."""
    for _, plan in plans:
        _runnable(plan)
    return DryRuns([dry_run(name, plan) for name, plan in plans])


def dry_run(name: str, plan: Plan) -> DryRun:
    """Execute one step of a synchronous plan at full size, and compare it.

    Raises:
        MissingOptional: torch is not installed.
        PlanError: something in the plan cannot be run.
    """
    require_torch()
    whole = _runnable(plan)
    short = _shortened(whole)
    changes = removed_keys(plan)
    if short.batch != whole.batch:
        reason = (
            f"{short.num_microbatches} of {whole.num_microbatches} micro-batches,"
            " with the same predicted memory"
        )
        cut = Change("batch.global", whole.batch.global_, short.batch.global_, reason)
        changes = (*changes, cut)
    job = prepare(short)
    ranks = import_module("rehearsal.calibration.torch_engine.fake_ranks")
    task = replace(assign(job, is_dry=True, dropout=DROPOUT), ways=())
    task = ranks.with_boundaries(task)
    width = int(short.parallelism.degrees.plane)
    stages = range(short.parallelism.pipeline)
    steps = [ranks.fake_step(task, stage * width) for stage in stages]
    pairs = [(peak(job, ranks=(stage,)).parts, steps[stage]) for stage in stages]
    return DryRun(
        name=name,
        predicted=tuple(simulate(short).ledger),
        measured=ledger_of([step.report for step in steps] * width),
        states=tuple(Sizes(parts.states, step.states) for parts, step in pairs),
        peaks=tuple(
            Sizes(parts.allocated - parts.workspace, step.report.memory_peak)
            for parts, step in pairs
        ),
        changes=changes,
    )


def _runnable(plan: Plan) -> Plan:
    """The plan as it runs, with its automatic choices written out."""
    if plan.synchronization.scheme != "all-reduce":
        problem = f"--dry-run needs all-reduce, not {plan.synchronization.scheme}"
        remedy = "remove --dry-run, or change the scheme"
        raise PlanError([Fault("synchronization.scheme", problem, remedy)])
    if plan.build_model().is_captured:
        problem = "--dry-run builds the model itself, and a capture holds no code"
        remedy = "use --module FILE.py:FUNCTION instead"
        raise PlanError([Fault("model.file", problem, remedy)])
    plan = as_run(plan)
    plan = plan.replace(automatic_values(plan))
    refuse(plan)
    return plan


def _shortened(plan: Plan) -> Plan:
    """The plan with the fewest micro-batches that have the same predicted memory."""
    mesh, wanted = plan.parallelism, _peaks(plan)
    fixed = {"training.gradient_precision": plan.training.gradient_precision}
    for count in range(max(mesh.pipeline, 2), plan.num_microbatches, mesh.pipeline):
        with suppress(PlanError):  # too few for the schedule
            samples = count * plan.batch.micro * mesh.data
            short = plan.replace({"batch.global": samples, **fixed})
            if _peaks(short) == wanted:
                return short
    return plan


def _peaks(plan: Plan) -> list[Bytes]:
    job, ranks = prepare(plan), range(plan.parallelism.pipeline)
    return [round(peak(job, ranks=(rank,)).parts.allocated) for rank in ranks]
