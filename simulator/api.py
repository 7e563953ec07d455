"""The public entry point: `simulate(plan) -> Result`."""

# ruff: noqa: PLC0415 - matplotlib is heavy, and optional parts load only when asked for

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, fields
from functools import partial
from os import PathLike, fspath
from typing import TYPE_CHECKING, Any, overload

from typing_extensions import override

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.accuracy import format_accuracy
from rehearsal.simulator.output.reporting.dataframes import to_data_frame
from rehearsal.simulator.output.reporting.guess_notes import guesses_to_json
from rehearsal.simulator.output.reporting.mixed_gpus import mixed_options_to_json
from rehearsal.simulator.output.reporting.narrowing_advice import rank_unknowns
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.output.reporting.report_findings import list_caveats, list_findings
from rehearsal.simulator.output.reporting.run_budget import get_run_range
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import list_plan_files, with_absolute_paths
from rehearsal.simulator.planning.plan_source import PlanSource
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths
from rehearsal.simulator.prediction.any_plan import to_any_plan
from rehearsal.simulator.prediction.assumptions.effects import rank_assumptions
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.intervals.kinds import IntervalKind, classify_prediction
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.intervals.uncertainty import UnknownEffect
from rehearsal.simulator.prediction.oom_remedies import remedies_to_json
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.proposals import predict_random_start
from rehearsal.simulator.prediction.results.lazy_fields import LazyFields
from rehearsal.simulator.prediction.results.prediction import (
    Engine,
    Prediction,
    get_link_load,
    get_resolved_plan,
    list_node_hosts,
)
from rehearsal.simulator.prediction.results.slow_cable import find_step_slow_cable
from rehearsal.simulator.prediction.results.worker_balance import find_imbalance
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import Ratio, Seconds

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from rehearsal.simulator.output.reporting.benchmark_prediction import BenchmarkPrediction
    from rehearsal.simulator.prediction.workers.worker_timeline import WorkerTimeline

_PREDICTION_FIELDS = tuple(field.name for field in fields(Prediction))


class Result(LazyFields, Prediction):
    """What `simulate` returns: a `Prediction` with plots, tables and HTML output."""

    __slots__ = ("_getters", "_trials", "_worker_timeline")  # `LazyFields` requires the first

    @property
    def findings(self) -> Findings:
        """Every warning, assumption, remedy and next step as a record; predicted when read."""
        return Findings(list_findings(self))

    @property
    def notes(self) -> list[str]:
        """Notes and warnings, such as keys that have no effect; `findings` has their records."""
        return [*map(describe_finding, list_caveats(self))]

    @property
    def assumptions(self) -> list[Assumption]:
        """What the plan leaves unstated, the largest effect first; predicted when first read."""
        return rank_assumptions(self)

    @property
    def interval_s(self) -> tuple[Seconds, Seconds]:
        """90 % prediction interval of the step time [s]."""
        low, high = get_uncertainty(self).interval.times(self.step_time_s)
        return low, high

    @property
    def unknowns(self) -> list[UnknownEffect]:
        """What the interval is made of, the largest effect first."""
        return [*rank_unknowns(self).effects]

    @property
    def interval_kind(self) -> IntervalKind:
        """The kind of job, by which `simulate score` groups its errors."""
        return classify_prediction(get_resolved_plan(self), self.job)

    @property
    def is_interval_measured(self) -> bool:
        """Whether enough runs of this kind of job are published to check the interval."""
        return get_uncertainty(self).is_measured

    @property
    def duration_s(self) -> Seconds | None:
        """Duration of the whole run, with checkpoints and failures; None without `[run]` [s]."""
        return cost.time_s if (cost := self.cost) else None

    @property
    def cost_usd(self) -> float | None:
        """Cost of the whole run in US dollars; None without `[run]` or a price."""
        return cost.money if (cost := self.cost) else None

    @property
    def duration_budget_s(self) -> Seconds | None:
        """The duration that about four runs in five stay under; None without `[run]` [s]."""
        return run.duration_budget_s if (run := get_run_range(self)) else None

    @property
    def cost_budget_usd(self) -> float | None:
        """The cost that about four runs in five stay under; None without `[run]` or a price."""
        return run.cost_budget_usd if (run := get_run_range(self)) else None

    @property
    def goodput(self) -> Ratio | None:
        """Fraction of the run's duration spent on steps that are kept; None without `[run]`."""
        return cost.goodput if (cost := self.cost) else None

    @property
    def trials(self) -> dict[str, Any] | None:
        """Median, 5th and 95th percentile of each figure over the trials; None without `trials`."""
        return getattr(self, "_trials", None)

    @property
    def worker_timeline(self) -> WorkerTimeline:
        """Each worker's steps and waits, and every message; simulated again when first read.

        Raises:
            PlanError: the plan has `[rollout]`.
        """
        timeline: WorkerTimeline = self._worker_timeline
        return timeline

    def text(self, *, explain: bool = False, sources: bool = False) -> str:
        """Return the report that `simulate` prints.

        Args:
            explain: add all assumptions and unknowns, the collectives, and the critical path.
            sources: add the sources of the hardware and calibration constants.
        """
        sections = format_optional_sections(self, explain=False, sources=sources)
        report = text_report(self, explain=explain)
        return "\n\n".join(filter(None, [report, *sections.values(), _format_trials(self)]))

    @override
    def to_json(self, *, assumptions: bool = False) -> dict[str, Any]:
        """Return the object that `--json` prints, in SI base units, without `notes`.

        Args:
            assumptions: add `findings`, `assumptions` and any `random_start_step_time_s`,
                `balanced` and `fastest_type_alone`, as `--json` does. It takes several more
                predictions.
        """
        content = super().to_json() | remedies_to_json(self) | guesses_to_json(self)
        content["interval_s"] = list(self.interval_s)
        content["interval_basis"] = "measured" if self.is_interval_measured else "assumed"
        content["interval_kind"] = self.interval_kind
        content |= rank_unknowns(self).to_json()
        content["accuracy"] = format_accuracy(self)
        if run_range := get_run_range(self):
            content["cost"] |= run_range._asdict()
        if cable := find_step_slow_cable(self):
            content["slow_cable"] = cable._asdict()
        if imbalance := find_imbalance(self):
            content["fast_workers_step_share"] = imbalance.step_share
        if assumptions and (time := predict_random_start(self)):
            content["random_start_step_time_s"] = time
        if assumptions:
            content["assumptions"] = [asdict(assumption) for assumption in self.assumptions]
            content |= mixed_options_to_json(self)
            content["findings"] = self.findings.to_json()
        return content | ({"replicas": self.trials} if self.trials else {})

    def plot(self, path: str | PathLike[str] | None = None) -> Figure:
        """Plot the step time and memory breakdown, and save it to `path` if given.

        Raises:
            UnknownFormat: `path` does not end in `.svg` or `.png`.
        """
        from rehearsal.simulator.output.plot.breakdown import plot_breakdown

        return plot_breakdown(self, path)

    def plot_network(self, path: str | PathLike[str] | None = None) -> Figure:
        """Plot the network topology with the load on each link, and save it to `path` if given.

        Raises:
            NoNetwork: the plan has no topology graph.
        """
        from rehearsal.simulator.output.plot.network_plot import plot_network

        link_utilization = (
            get_link_load(self).utilization(self.step_time_s) if self.routed else None
        )
        if self.run is not None and self.run.link_usage is not None:
            link_utilization = self.run.link_usage.utilization
        seed = int(self.provenance["seed"])
        hosts = list_node_hosts(self)
        return plot_network(self.plan, path, utilization=link_utilization, seed=seed, hosts=hosts)

    def save_trace(self, path: str | PathLike[str]) -> None:
        """Save the timeline as a Chrome trace for Perfetto, gzipped if `path` ends in `.gz`."""
        from rehearsal.simulator.output.reporting.chrome_trace import write_trace

        check_output_paths(list_plan_files(self.plan), path)
        write_trace(self, fspath(path))

    def to_html(self, path: str | PathLike[str] | None = None) -> str:
        """Return a self-contained HTML report, and save it to `path` if given.

        The sensitivity chart and the sliders simulate up to 100 variants of the plan. A plan that
        is slow to simulate gets fewer sliders, and the page names the missing ones.
        """
        from rehearsal.simulator.output.html_page import render_page

        html = render_page(self)
        if path is not None:
            check_output_paths(list_plan_files(self.plan), path)
            write_text(path, html)
        return html

    def to_pandas(self) -> Any:
        """Return the communication table as a DataFrame, a row per collective and size.

        Raises:
            MissingOptional: pandas is not installed.
        """
        return to_data_frame([row.to_json() for row in self.messages[0]])

    @notebook_html
    def _repr_html_(self) -> str:
        """Render the summary of the HTML report in a notebook."""
        from rehearsal.simulator.output.html_page.notebook_summary import render_summary

        return render_summary(self, text_report(self, explain=True), _format_trials(self))


@overload
def simulate(
    plan: Plan,
    *,
    overrides: Overrides | None = None,
    engine: Engine = "event",
    seed: int = 0,
    trials: int | None = None,
    is_folded: bool = True,
    is_expanded: bool = False,
    profile: Profile | None = None,
) -> Result: ...


@overload
def simulate(
    plan: PlanSource,
    *,
    overrides: Overrides | None = None,
    engine: Engine = "event",
    seed: int = 0,
    trials: int | None = None,
    is_folded: bool = True,
    is_expanded: bool = False,
    profile: Profile | None = None,
) -> Result | Any: ...


def simulate(  # noqa: PLR0913 - public API
    plan: PlanSource,
    *,
    overrides: Overrides | None = None,
    engine: Engine = "event",
    seed: int = 0,
    trials: int | None = None,
    is_folded: bool = True,
    is_expanded: bool = False,
    profile: Profile | None = None,
) -> Result | BenchmarkPrediction:
    """Predict the time, throughput and peak memory of one training step.

    A file or dict with `[collective]` or `[similarity_search]` gives a `BenchmarkPrediction`.

    Args:
        plan: a `Plan`, the path of a plan file, or a dict of the arguments of `Plan(...)`.
        overrides: values by key, as for `Plan.replace`, or `KEY=VALUE` strings as for `--set`.
        engine: `event` for the discrete-event simulator, or `analytical` for the
            critical-path model, which ignores contention on a topology graph.
        seed: random seed, for ECMP hashing, jitter and pauses. With 0, the hash is a typical one.
        trials: number of Monte Carlo trials, each with its own seed; see `Result.trials`.
        is_folded: simulate one representative of each group of identical ranks.
        is_expanded: on a topology graph, simulate each point-to-point message of a
            collective separately. Slow; meant for checking the collective model.
        profile: calibration constants. Default: the plan's or the device's profile.

    Raises:
        PlanError: the plan is invalid.
        ValueError: the engine is unknown.
        DeadlockError: the pipeline schedule deadlocks.
    """
    loaded_plan = with_absolute_paths(to_any_plan(plan, overrides))
    seed, trials = to_builtin_types((seed, trials))
    if not isinstance(loaded_plan, Plan):
        from rehearsal.simulator.output.reporting.benchmark_prediction import predict_benchmark

        if trials is not None or profile is not None:
            name = "profile" if trials is None else "trials"
            raise PlanError([PlanIssue(name, "requires a training plan")], "the request")
        return predict_benchmark(loaded_plan, seed)
    options: dict[str, Any] = {"engine": engine, "is_folded": is_folded, "is_expanded": is_expanded}
    if trials is not None:
        from rehearsal.simulator.prediction.trials import check_num_trials

        check_num_trials(loaded_plan, trials, "trials")
    with show_elapsed_time("simulating"):
        prediction = predict(loaded_plan, seed=seed, profile=profile, **options)
    return wrap_prediction(prediction, trials, options)


def wrap_prediction(
    prediction: Prediction, num_trials: int | None = None, options: dict[str, Any] | None = None
) -> Result:
    """Add plots, tables and HTML output to a prediction, and run its further trials.

    `options` are the keyword arguments of `predict` for those trials.
    """
    trials = None
    if num_trials:
        from rehearsal.simulator.prediction.trials import summarize_monte_carlo

        seed = int(prediction.provenance["seed"])
        trials = summarize_monte_carlo(prediction, num_trials, seed, options or {})

    # Fields are forwarded on first access, because most are computed lazily.
    getters: dict[str, Callable[[Result], Any]] = {
        name: partial(_get_field, prediction, name) for name in _PREDICTION_FIELDS
    }
    getters["_worker_timeline"] = _record_workers
    return Result.from_getters({"_trials": trials}, getters)


def format_optional_sections(result: Result, *, explain: bool, sources: bool) -> dict[str, str]:
    """Return the texts for `explain` and `sources`, by option name."""
    texts = {}
    if explain:
        from rehearsal.simulator.output.reporting.explanation import format_explanation

        texts["explain"] = format_explanation(result)
    if sources:
        from rehearsal.simulator.output.reporting.citations import format_sources

        texts["sources"] = format_sources(result)
    return texts


def _format_trials(result: Result) -> str:
    if not result.trials:
        return ""
    from rehearsal.simulator.prediction.results.trial_statistics import format_trial_summary

    return format_trial_summary(result.trials)


def _record_workers(result: Result) -> WorkerTimeline:
    from rehearsal.simulator.prediction.workers.record_workers import record_workers

    return record_workers(result)


def _get_field(prediction: Prediction, name: str, _: Result) -> Any:
    return getattr(prediction, name)
