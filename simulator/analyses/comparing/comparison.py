"""The result of `compare`: the contribution of each differing key, as data, text and HTML."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from functools import cached_property
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.renamed_members import keep_old_names
from rehearsal.simulator.analyses.comparing.shapley import MAX_EXACT_CHANGES
from rehearsal.simulator.analyses.run_table import (
    build_verdict_columns,
    describe_run,
    format_run_cells,
    format_standard_error,
)
from rehearsal.simulator.analyses.scaling.scaling_summary import COMPONENT_NAMES
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.output.reporting.guess_notes import describe_guesses
from rehearsal.simulator.output.reporting.labels import format_change
from rehearsal.simulator.output.reporting.table_formatting import align_columns, format_html_table
from rehearsal.simulator.planning.node_devices import has_mixed_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.run_cost import RunCost, estimate_run_cost
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.points import PointMetrics
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import (
    Bytes,
    Count,
    Joules,
    Ratio,
    Seconds,
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure


_SHORT_NAMES = {"exposed_communication_s": "comm", "bubble_s": "bubble"}
_SHORT_NAMES |= {"synchronization_s": "waiting", "host_s": "host"}
_SHORT_NAMES |= {"cpu_optimizer_s": "CPU opt.", "host_copies_s": "offload"}


def _build_step_rows(comparison: Comparison) -> list[list[str]]:
    """Return the step time and memory table: baseline, one row per difference, new plan."""
    changes = _differences_affecting_step(comparison)
    if not changes:
        return []
    table_rows = [["", "step", "mainly", "memory", "mainly"]]
    table_rows.append(["before", *_format_totals(comparison.before)])
    for difference in sorted(changes, key=lambda diff: -abs(diff.contribution.step_time_s)):
        table_rows += _format_difference_rows(
            difference, _format_contribution(difference.contribution)
        )
    return [*table_rows, ["after", *_format_totals(comparison.after)]]


def _differences_affecting_step(comparison: Comparison) -> list[Difference]:
    return [difference for difference in comparison.differences if difference.affects_step]


def _format_difference_rows(difference: Difference, cells: list[str]) -> list[list[str]]:
    """Return one table row per changed plan key; only the first row shows `cells`."""
    first_label, *other_labels = (format_change(*item) for item in difference.values.items())
    blanks = [""] * len(cells)
    return [[first_label, *cells], *([f"  and {label}", *blanks] for label in other_labels)]


def _build_run_rows(comparison: Comparison) -> list[list[str]]:
    """Return the table of training time, cost and energy, largest change in cost first."""
    changes = [(diff.run, diff) for diff in comparison.differences if diff.run]
    if not changes or (costs := comparison.costs) is None:
        return []
    before, after = (
        [
            format_duration(cost.time_s),
            "unknown" if cost.money is None else format_dollars(cost.money),
            "unknown" if cost.energy_j is None else format_quantity(cost.energy_j, "J"),
            f"{cost.goodput:.1%}",
        ]
        for cost in costs
    )
    table_rows = [["", "run time", "cost", "energy", "goodput"], ["before", *before]]
    for run_change, difference in sorted(changes, key=lambda pair: -abs(pair[0].money)):
        cells = [
            _prefix_sign(run_change.time_s, format_duration(abs(run_change.time_s))),
            _prefix_sign(run_change.money, format_dollars(abs(run_change.money)))
            if has_prices(comparison)
            else "unknown",
            _prefix_sign(run_change.energy_j, format_quantity(abs(run_change.energy_j), "J")),
            _prefix_sign(run_change.goodput, f"{abs(run_change.goodput):.1%}"),
        ]
        table_rows += _format_difference_rows(difference, cells)
    return [*table_rows, ["after", *after]]


def has_prices(comparison: Comparison) -> bool:
    """Return whether both runs have a cost, without which its change is unknown."""
    return all(cost.money is not None for cost in comparison.costs or ())


def _memory_capacity(plan: Plan) -> float:
    """Return the capacity of the GPU that has the plan's peak memory [B]."""
    if has_mixed_devices(plan.cluster):
        return predict(plan, engine="analytical").memory_device.memory
    return plan.build_cluster().device.memory


def _format_summary(comparison: Comparison) -> str:
    """State the relative change in step time, and which plan runs out of memory."""
    before, after = comparison.before, comparison.after
    if not _differences_affecting_step(comparison):
        return "The plans do not differ in any key that affects the training step."
    relative_change = after.step_time_s / before.step_time_s - 1
    direction = "more" if relative_change > 0 else "less"
    summary = f"A step takes {abs(relative_change):.1%} {direction} time."
    for name, plan, metrics in (
        ("before", comparison.first, before),
        ("after", comparison.second, after),
    ):
        capacity = _memory_capacity(plan)
        if metrics.memory_peak_bytes > capacity:
            summary += (
                f" Out of memory {name} the change: GPU capacity is {format_memory(capacity)}."
            )
    if len(comparison.differences) > MAX_EXACT_CHANGES:
        summary += (
            f" Each key's contribution is averaged over {comparison.num_orders}"
            " sampled orders of applying the changes."
        )
    return summary


def _format_totals(metrics: StepMetrics) -> list[str]:
    time = format_quantity(metrics.step_time_s, "s")
    return [time, "", format_memory(metrics.memory_peak_bytes), ""]


def _format_contribution(contribution: StepMetrics) -> list[str]:
    """Format the changes in time and memory, each with its largest component."""
    names = [field.name for field in fields(contribution)]
    totals = {"step_time_s", "memory_peak_bytes"}
    components = [name for name in names if name not in totals]
    time, memory = contribution.step_time_s, contribution.memory_peak_bytes
    return [
        _prefix_sign(time, format_quantity(abs(time), "s")),
        _largest_component(contribution, [name for name in components if name.endswith("_s")]),
        _prefix_sign(memory, format_memory(abs(memory))),
        _largest_component(contribution, [name for name in components if not name.endswith("_s")]),
    ]


def _prefix_sign(value: float, text: str) -> str:
    return f"{'-' if value < 0 else '+'}{text}" if value and text != "0.0%" else "0"


def _largest_component(contribution: StepMetrics, names: Sequence[str]) -> str:
    name = max(names, key=lambda name: abs(getattr(contribution, name)))
    if not getattr(contribution, name):
        return ""
    return _SHORT_NAMES.get(name, COMPONENT_NAMES.get(name, name))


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
    goodput: Ratio = 0.0


@keep_old_names
@dataclass(frozen=True, slots=True)
class Difference:
    """Plan keys that change together, and their share of the time and memory change.

    Fields:
        values: `(before, after)` by dotted key. None stands for an unset key.
        contribution: These keys' Shapley value for step time, memory and their components.
        run: Their Shapley value for training time, cost and energy. None if a plan has no `run`
            section.
    """

    values: Mapping[str, tuple[Any, Any]]
    contribution: StepMetrics
    run: RunTotals | None = None

    @property
    def affects_step(self) -> bool:
        """Whether any key affects the training step rather than only the run length."""
        return any(not key.startswith("run.") for key in self.values)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Comparison(Tabular):
    """Result of `compare`: how each differing key changes step time and memory.

    Fields:
        first, second: the two plans.
        engine: the prediction engine that was used.
        before, after: step time and memory of each plan, with their breakdowns.
        differences: the contribution of each key; they sum to the total change.
        num_orders: number of orders of the changes that contributions are averaged over.
    """

    first: Plan
    second: Plan
    engine: Engine
    before: StepMetrics
    after: StepMetrics
    differences: tuple[Difference, ...]
    num_orders: int
    _totals: tuple[PointMetrics, ...] = ()

    @cached_property
    def costs(self) -> tuple[RunCost, RunCost] | None:
        """Time, cost and energy of both training runs; None without a run length.

        Raises:
            Infeasible: failures are too frequent for a run to finish.
        """
        if self.first.run is None or self.second.run is None:
            return None
        before = estimate_run_cost(resolve_plan(self.first), self.before.step_time_s)
        return before, estimate_run_cost(resolve_plan(self.second), self.after.step_time_s)

    def text(self) -> str:
        """Return the table that `simulate compare` prints."""
        lines = []
        for rows in filter(None, (_build_step_rows(self), _build_run_rows(self))):
            lines += [*align_columns(rows, num_left=1), ""]
        return "\n".join([*lines, *self._format_conclusion()])

    def _format_conclusion(self) -> list[str]:
        lines = [_format_summary(self)]
        for name, metrics in zip(("before", "after"), self._totals, strict=False):
            if metrics.run:
                interval = format_run_cells(metrics)["90 % interval"]
                lines.append(
                    f"The run {name}: {describe_run(metrics)}; fits: {metrics.memory_verdict};"
                    f" 90 % interval: {interval}."
                )
            if error := format_standard_error(metrics):
                lines.append(f"Standard error of the step time {name}: {error}.")
        notes = [metrics.run.run_note for metrics in self._totals if metrics.run]
        notes += describe_guesses(self.first, self.second)
        return [*lines, *(f"Note: {note}." for note in dict.fromkeys(notes) if note)]

    def _build_run_columns(self, run: RunTotals | None) -> dict[str, float | None]:
        """Return a key's contributions under the names that `scale` and `search` use."""
        if run is None:
            return {}
        cost = run.money if has_prices(self) else None
        return {"duration_s": run.time_s, "cost_usd": cost, "goodput": run.goodput}

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per differing key, in SI base units."""
        return [
            {
                "keys": ", ".join(difference.values),
                **asdict(difference.contribution),
                **{
                    f"run_{k}": v
                    for k, v in (asdict(difference.run) if difference.run else {}).items()
                    if k != "goodput"
                },
                **self._build_run_columns(difference.run),
            }
            for difference in self.differences
        ]

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot each key's change in step time, duration and cost, and save it to `path` if given.

        Raises:
            UnknownFormat: the file extension of `path` is not supported.
        """
        from rehearsal.simulator.analyses.comparing.comparison_plot import draw_comparison  # noqa: PLC0415 - matplotlib is heavy
        from rehearsal.simulator.output.plot.style import render_figure  # noqa: PLC0415 - matplotlib is heavy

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
                    **({"run": asdict(difference.run)} if difference.run else {}),
                    **self._build_run_columns(difference.run),
                }
                for difference in self.differences
            ],
            **({"costs": [cost.to_json() for cost in costs]} if costs else {}),
            "notes": describe_guesses(self.first, self.second),
            "totals": [
                {
                    "interval_s": list(metrics.interval_s),
                    **build_verdict_columns(metrics, has_run=metrics.run is not None),
                }
                for metrics in self._totals
            ],
        }

    @override
    def __repr__(self) -> str:
        return f"<Comparison: {len(self.differences)} differences>"

    def _repr_html_(self) -> str:
        run_rows = _build_run_rows(self)
        tables = {"Effect of each change": _build_step_rows(self)}
        tables |= {"Effect on the whole run": run_rows} if run_rows else {}
        *others, last = tables.items()
        html = "".join(format_html_table(title, rows, ()) for title, rows in others)
        return html + format_html_table(*last, self._format_conclusion())
