"""The result of `compare`: the differing keys and the contribution of each."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.comparing.report import format_comparison, format_comparison_html
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.cost import RunCost, estimate_run_cost
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import Bytes, Count, Joules, Seconds

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True)
class StepMetrics:
    """Step time and peak memory with their breakdowns, or changes in them.

    Fields that end in `_s` are components of `step_time_s`. The other fields are components of
    `memory_peak_bytes`.
    """

    step_time_s: Seconds
    compute_s: Seconds
    exposed_communication_s: Seconds
    bubble_s: Seconds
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


@dataclass(frozen=True, slots=True)
class Difference:
    """A group of keys that change together, and its contribution to the change.

    Fields:
        values: `(before, after)` by dotted key. None stands for an unset key.
        contribution: The change in each metric, averaged over all orders of changes.
        run: The same for the run totals. None if a plan has no run length.
    """

    values: Mapping[str, tuple[Any, Any]]
    contribution: StepMetrics
    run: RunTotals | None = None

    @property
    def affects_step(self) -> bool:
        """Whether any key affects the training step rather than only the run length."""
        return any(not key.startswith("run.") for key in self.values)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Comparison(Tabular):
    """Result of `compare`: how each differing key changes step time and memory.

    Fields:
        first, second: the two plans.
        engine: the prediction engine that was used.
        before, after: step time and memory of each plan, with their breakdowns.
        differences: the contribution of each key; they sum to the total change.
        num_orders: number of orders of the changes that contributions are averaged
            over.
    """

    first: Plan
    second: Plan
    engine: Engine
    before: StepMetrics
    after: StepMetrics
    differences: tuple[Difference, ...]
    num_orders: int

    @property
    def costs(self) -> tuple[RunCost, RunCost] | None:
        """Time, cost and energy of both training runs; None without a run length.

        Raises:
            Infeasible: failures are too frequent for a run to finish.
        """
        if self.first.run is None or self.second.run is None:
            return None
        before = estimate_run_cost(self.first, self.before.step_time_s)
        return before, estimate_run_cost(self.second, self.after.step_time_s)

    def text(self) -> str:
        """Return the table that `simulate compare` prints."""
        return format_comparison(self)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per differing key, in SI base units."""
        return [
            {
                "keys": ", ".join(difference.values),
                **asdict(difference.contribution),
                **{f"run_{k}": v for k, v in _run_totals_dict(difference.run).items()},
            }
            for difference in self.differences
        ]

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot each key's change in step time, and save it to `path` if given.

        Raises:
            UnknownFormat: the file extension of `path` is not supported.
        """
        from rehearsal.simulator.analyses.comparing.drawing import draw_comparison  # noqa: PLC0415 - matplotlib is heavy
        from rehearsal.simulator.output.plot.style import render_figure  # noqa: PLC0415 - same

        return render_figure(lambda: draw_comparison(self), path)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        costs = self.costs
        return {
            "schema_version": SCHEMA_VERSION,
            "engine": self.engine,
            "before": asdict(self.before),
            "after": asdict(self.after),
            "num_orders": self.num_orders,
            "differences": [
                {
                    "keys": {key: list(pair) for key, pair in difference.values.items()},
                    "moved": asdict(difference.contribution),
                    **({"run": _run_totals_dict(difference.run)} if difference.run else {}),
                }
                for difference in self.differences
            ],
            **({"costs": [cost.to_json() for cost in costs]} if costs else {}),
        }

    @override
    def __repr__(self) -> str:
        """Return a one-line summary."""
        return f"<Comparison: {len(self.differences)} differences>"

    def _repr_html_(self) -> str:
        """Render the table in a notebook."""
        return format_comparison_html(self)


def _run_totals_dict(run: RunTotals | None) -> dict[str, float]:
    return asdict(run) if run else {}
