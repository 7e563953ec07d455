"""Run collective and similarity search plans, and compare them with their predictions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, Protocol

from rehearsal.calibration.backend.collective_benchmark.runner import (
    MeasuredCollective,
    run_collective,
)
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.validating.hardware_match import (
    list_hardware_findings,
)
from rehearsal.calibration.backend.validating.validation import (
    ExecutionComparison,
    combine_loss_verdicts,
    format_comparison_table,
    validate_training,
)
from rehearsal.calibration.similarity_search.faiss_runner import MeasuredSearch, run_search
from rehearsal.calibration.similarity_search.report import format_search_report
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import frame_report
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

_TRAINING_ONLY_OPTIONS = {"network", "compute", "data", "checkpoint", "resume"}


class BenchmarkResult(Protocol):
    """The measurement and the prediction of a plan that does not train a model."""

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether the measured communication equals the prediction."""

    @property
    def other_hardware(self) -> list[str]:
        """How the run's device and node count differ from the plan's."""

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data."""

    def text(self) -> str:
        """Format the report of `simulate run`."""

    def format_comparison(self) -> str:
        """Format the report of `simulate validate`."""


@dataclass(frozen=True, slots=True)
class _SimilaritySearchBenchmark:
    """A single-process similarity search, which has no communication to compare."""

    measured: MeasuredSearch
    is_comm_as_predicted: bool = True

    @property
    def other_hardware(self) -> list[str]:
        return self.measured.other_hardware

    def to_json(self) -> dict[str, Any]:
        return self.measured.to_json()

    def text(self) -> str:
        findings = list_hardware_findings("the plan", self.other_hardware)
        return frame_report(self.format_comparison(), findings)

    def format_comparison(self) -> str:
        return format_search_report(self.measured)


def run_benchmark(plan: PlanFile, options: ExecutionOptions) -> BenchmarkResult:
    """Run a `[collective]` or `[similarity_search]` plan.

    Raises:
        UnrunnableError: An option applies only to training plans.
    """
    if isinstance(plan, SimilaritySearchPlan):
        measured = run_search(plan, repeats=options.steps, seed=options.seed)
        return _SimilaritySearchBenchmark(measured)
    assert isinstance(plan, CollectivePlan), "training plans have their own path"
    for field in fields(options):
        if field.name in _TRAINING_ONLY_OPTIONS and getattr(options, field.name) != field.default:
            raise UnrunnableError(f"--{field.name} applies only to training plans")
    return run_collective(plan, options)


@dataclass(frozen=True, slots=True)
class BenchmarkValidation:
    """The `simulate validate` results of training and benchmark plans, by plan name."""

    results: Sequence[tuple[str, BenchmarkResult | ExecutionComparison]]

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether every plan's communication equals its prediction."""
        return all(result.is_comm_as_predicted for _, result in self.results)

    @property
    def are_losses_equal(self) -> bool | None:
        """Whether all losses equal a single process's; None if none were compared."""
        return combine_loss_verdicts(result for _, result in self.results)

    def to_json(self) -> dict[str, Any]:
        """Return the results as JSON-serializable data."""
        plans = [{"plan": name, **result.to_json()} for name, result in self.results]
        return {
            "ledger_equal": self.is_comm_as_predicted,
            "losses_equal": self.are_losses_equal,
            "plans": plans,
        }

    def list_findings(self) -> list[Finding]:
        """Return the findings of each plan's run."""
        findings = []
        for name, result in self.results:
            findings += list_result_findings(name, result)
        return findings

    def text(self) -> str:
        """Format one report per plan."""
        if len(self.results) == 1:
            ((name, result),) = self.results
            return frame_report(_format_comparison(result), self.list_findings(), title=name)
        reports = (f"{name}\n\n{_format_comparison(result)}" for name, result in self.results)
        return frame_report("\n\n".join(reports), self.list_findings())


def _format_comparison(result: BenchmarkResult | ExecutionComparison) -> str:
    if isinstance(result, ExecutionComparison):
        return format_comparison_table(result)
    return result.format_comparison()


def list_result_findings(name: str, result: BenchmarkResult | ExecutionComparison) -> list[Finding]:
    """Return the findings of a run of any kind of plan."""
    if isinstance(result, ExecutionComparison):
        return result.list_findings()
    findings = list_hardware_findings(name, result.other_hardware)
    if isinstance(result, MeasuredCollective) and result.error is not None and result.cores:
        findings += result.cores.list_findings()
    return findings


def validate_plan(
    name: str, plan: PlanFile, options: ExecutionOptions
) -> BenchmarkResult | ExecutionComparison:
    """Run a training, collective or similarity search plan next to its prediction."""
    if isinstance(plan, Plan):
        return validate_training(name, plan, options)
    return run_benchmark(plan, options)


def validate_benchmarks(
    plans: Sequence[tuple[str, PlanFile]], options: ExecutionOptions
) -> BenchmarkValidation:
    """Predict and run each plan in order."""
    return BenchmarkValidation([(name, validate_plan(name, plan, options)) for name, plan in plans])
