"""`simulate validate` for plans that train nothing: collectives and searches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, Protocol

from rehearsal.calibration.similarity_search.running import MeasuredSearch, run_search
from rehearsal.calibration.similarity_search.text import search_text
from rehearsal.calibration.torch_engine.collective_benchmark.running import run_collective
from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.running import Options
from rehearsal.calibration.torch_engine.validation import Comparison, Validation, compare
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

_OF_TRAINING = {"network", "compute", "data", "checkpoint", "resume"}


class Benchmarked(Protocol):
    """A measured plan with its prediction."""

    @property
    def is_ledger_equal(self) -> bool:
        """Whether the communication was as predicted."""

    def to_json(self) -> dict[str, Any]:
        """Plain data."""

    def text(self) -> str:
        """The report of `simulate run`."""

    def comparison(self) -> str:
        """The report of `simulate validate`."""


@dataclass(frozen=True, slots=True)
class _Search:
    """A search in one process, which has no communication to compare."""

    measured: MeasuredSearch
    is_ledger_equal: bool = True

    def to_json(self) -> dict[str, Any]:
        return self.measured.to_json()

    def text(self) -> str:
        return search_text(self.measured)

    def comparison(self) -> str:
        return self.text()


def run_benchmark(plan: PlanFile, options: Options) -> Benchmarked:
    """Run a `[collective]` or `[similarity_search]` plan.

    Raises:
        UnrunnableError: an option applies only to training plans.
    """
    if isinstance(plan, SimilaritySearchPlan):
        return _Search(run_search(plan, repeats=options.steps, seed=options.seed))
    assert isinstance(plan, CollectivePlan), "training plans have their own path"
    for field in fields(options):
        if field.name in _OF_TRAINING and getattr(options, field.name) != field.default:
            raise UnrunnableError(f"--{field.name} applies only to training plans")
    return run_collective(plan, options)


@dataclass(frozen=True, slots=True)
class Benchmarks:
    """Plans of any kind by name; the counterpart of `Validation`."""

    results: Sequence[tuple[str, Benchmarked | Comparison]]

    @property
    def is_ledger_equal(self) -> bool:
        """Whether all plans sent what was predicted."""
        return all(result.is_ledger_equal for _, result in self.results)

    def to_json(self) -> dict[str, Any]:
        """Plain data."""
        plans = [{"plan": name, **result.to_json()} for name, result in self.results]
        return {"ledger_equal": self.is_ledger_equal, "plans": plans}

    def text(self) -> str:
        """One report per plan."""
        return "\n\n".join(
            Validation([each]).text()
            if isinstance(each, Comparison)
            else f"{name}\n\n{each.comparison()}"
            for name, each in self.results
        )


def validate_benchmarks(plans: Sequence[tuple[str, PlanFile]], options: Options) -> Benchmarks:
    """Predict and run plans one after the other."""
    results: list[tuple[str, Benchmarked | Comparison]] = []
    for name, plan in plans:
        if isinstance(plan, Plan):
            results.append((name, compare(name, plan, options)))
        else:
            results.append((name, run_benchmark(plan, options)))
    return Benchmarks(results)
