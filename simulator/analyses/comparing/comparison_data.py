"""The contribution of each differing key, which the report and the plot of `compare` present."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any

from rehearsal.simulator.analyses.learn_command import UNSAVED, PlanOrigin, build_learn_command
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.results.step_breakdown import components_to_json
from rehearsal.simulator.prediction.rollout.record import Phases
from rehearsal.simulator.prediction.training_run.run_cost import RunCost, estimate_run_cost
from rehearsal.units import (
    Bytes,
    Count,
    Joules,
    Ratio,
    Seconds,
)


@dataclass(frozen=True, slots=True)
class StepMetrics:
    """Step time and peak memory with their breakdowns, or changes in them.

    Fields that end in `_s` are components of `step_time_s`. The other fields are components of
    `memory_peak_bytes`.
    """

    step_time_s: Seconds
    compute_s: Seconds
    exposed_communication_s: Seconds
    schedule_bubble_s: Seconds
    synchronization_s: Seconds
    host_s: Seconds
    other_s: Seconds
    memory_peak_bytes: Bytes
    weights: Bytes
    gradients: Bytes
    optimizer: Bytes
    activations: Bytes
    working: Bytes
    workspace: Bytes
    buffers: Bytes
    allocator: Bytes
    overhead: Bytes
    cpu_optimizer_s: Seconds = 0.0
    host_copies_s: Seconds = 0.0
    uneven_stages_s: Seconds = 0.0
    data_loading_s: Seconds = 0.0

    @property
    def bubble_s(self) -> Seconds:
        """All time in which a pipeline rank waits for another."""
        return self.schedule_bubble_s + self.uneven_stages_s

    def to_json(self) -> dict[str, float]:
        """Return the fields as JSON, with the whole bubble as one component."""
        return components_to_json(asdict(self))


@dataclass(frozen=True, slots=True)
class RunTotals:
    """Totals of a training run, or changes in them; zero if unknown.

    Fields:
        money: Cost of all devices [US dollars].
        energy_j: Energy of all nodes, including cooling.
    """

    time_s: Seconds
    money: Count
    energy_j: Joules
    goodput: Ratio = 0.0


@dataclass(frozen=True, slots=True)
class Difference:
    """Plan keys that change together, and their share of the time and memory change.

    Fields:
        values: `(before, after)` by dotted key. None stands for an unset key.
        contribution: These keys' Shapley value for step time, memory and their components.
        run: Their Shapley value for training time, cost and energy. None if a plan has no `run`
            section.
        phases: Their Shapley value for each phase of an RL step. None unless both plans are RL.
    """

    values: Mapping[str, tuple[Any, Any]]
    contribution: StepMetrics
    run: RunTotals | None = None
    phases: Phases | None = None

    @property
    def affects_step(self) -> bool:
        """Whether any key affects the training step rather than only the run length."""
        return any(not key.startswith("run.") for key in self.values)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class ComparisonData:
    """The content of a `Comparison`, which documents the fields and adds the output formats."""

    first: Plan
    second: Plan
    engine: Engine
    before: StepMetrics
    after: StepMetrics
    differences: tuple[Difference, ...]
    num_orders: int
    _origins: tuple[PlanOrigin, PlanOrigin] = (UNSAVED, UNSAVED)
    _names: tuple[str, ...] = ()  # empty if overrides made the second plan
    phases: tuple[Phases, Phases] | None = None

    @property
    def learn_command(self) -> str | None:
        """The command that compares both schemes' time to a loss, if the faster one is relaxed.

        It has the faster plan's other settings. Save a plan that has no file as `PLAN.toml`.
        """
        if (winner := find_winning_scheme(self)) is None:
            return None
        origin = self._origins[1] if winner is self.second else self._origins[0]
        return build_learn_command(origin, winner, winner, (self.first, self.second))

    @cached_property
    def costs(self) -> tuple[RunCost, RunCost] | None:
        """Time, cost and energy of both training runs; None without a run length.

        Raises:
            Infeasible: failures are too frequent for a run to finish.
        """
        if not (self.first.has_run_budget and self.second.has_run_budget):
            return None
        before, after = (
            estimate_run_cost(resolve_plan(plan), metrics.step_time_s, metrics.compute_s)
            for plan, metrics in ((self.first, self.before), (self.second, self.after))
        )
        return before, after


def find_winning_scheme(comparison: ComparisonData) -> Plan | None:
    """Return the plan with more samples per second; None if both synchronize alike."""
    first, second = comparison.first, comparison.second
    if first.synchronization == second.synchronization:
        return None
    time_ratio = comparison.after.step_time_s / comparison.before.step_time_s
    return second if time_ratio < second.batch.global_ / first.batch.global_ else first
