"""`simulate PLAN.toml`: predict one plan and print its report."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast
from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from rehearsal.simulator.cli.command_io import (
    check_plot_path,
    load_plan,
    output_file,
    print_json,
    print_notes,
    print_result,
)
from rehearsal.simulator.cli.default_command_group import DEFAULT_COMMAND
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    AliasedOption,
    check_output_paths,
    json_option,
    plan_options,
)
from rehearsal.simulator.errors import ExpectationFailed, Infeasible, TooExpensive

if TYPE_CHECKING:
    from rehearsal.simulator.api import Result
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.results.prediction import Engine
    from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray


_NonTrainingPlan = TypeVar("_NonTrainingPlan", "CollectivePlan", "SimilaritySearchPlan")
_RANDOM_TRIAL_TIME, _DETERMINISTIC_TRIAL_TIME = 1e-3, 1e-6  # minimum CPU time [s]


def predict_plan(  # noqa: PLR0913 - one parameter per option
    plan: str,
    *,
    changes: Sequence[str] = (),
    engine: Engine = "event",
    as_json: bool = False,
    trace: Path | None = None,
    plot: Path | None = None,
    html: Path | None = None,
    plot_network: Path | None = None,
    explain: bool = False,
    sources: bool = False,
    seed: int = 0,
    replicas: int | None = None,
    expand: bool = False,
    unfolded: bool = False,
) -> None:
    """Predict the plan in a file, then print and write the requested outputs."""
    loaded_plan = load_plan(plan, changes)
    from rehearsal.simulator.planning.plan import Plan

    if not isinstance(loaded_plan, Plan):
        if trace or plot or html or explain or sources:
            problem = "--trace, --plot, --html, --explain and --sources require a training plan"
            raise click.UsageError(problem)
        _predict_non_training(loaded_plan, plot_network, seed, as_json=as_json)
        return
    _check_plots(loaded_plan, plot, plot_network)
    _check_simulation_cost(loaded_plan, replicas or 1)
    from rehearsal.simulator.output.reporting.plan_notes import plan_notes
    from rehearsal.simulator.prediction.resolve import resolve_plan

    resolved = resolve_plan(loaded_plan)
    notes = plan_notes(resolved, engine, seed)
    print_notes(notes)
    from rehearsal.simulator.api import wrap_prediction
    from rehearsal.simulator.output.reporting.plausibility_warnings import plausibility_warnings
    from rehearsal.simulator.prediction.predict import predict as predict_resolved

    options: dict[str, Any] = {"engine": engine, "is_folded": not unfolded, "is_expanded": expand}
    result = wrap_prediction(predict_resolved(resolved, seed=seed, **options))
    trial_statistics = (
        _run_monte_carlo_trials(resolved, result, replicas, seed, options) if replicas else None
    )
    needs_json = as_json or loaded_plan.expect.model_fields_set  # building it takes time
    result_json: dict[str, Any] = result.to_json() if needs_json else {"status": result.status}
    extra_texts = _format_optional_sections(result, explain=explain, sources=sources)
    if trial_statistics:
        from rehearsal.simulator.prediction.results.trial_statistics import format_trial_summary

        result_json["replicas"] = trial_statistics
        if not as_json:
            extra_texts["replicas"] = format_trial_summary(trial_statistics)
    if as_json:
        notes_json = {"notes": [*notes, *plausibility_warnings(result)]}
        print_json({**result_json, **notes_json, **extra_texts})
    else:
        from rehearsal.simulator.output.reporting.report import text_report

        print_result("\n\n".join([text_report(result), *extra_texts.values()]))
    _write_outputs(result, trace, plot, html)
    if plot_network:
        _plot_result_network(result, plot_network, seed)
    # Last, so that an infeasible plan still gets its report and files.
    _check_outcome(loaded_plan, result_json)


def _check_simulation_cost(plan: Plan, num_trials: int) -> None:
    """Reject a plan, or a number of Monte Carlo trials, that would take too long to simulate."""
    from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
    from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits

    check_simulation_cost(plan)
    trial_time = (
        _RANDOM_TRIAL_TIME if plan.is_run or plan.cluster.has_graph else _DETERMINISTIC_TRIAL_TIME
    )
    cause = f"there are {num_trials:,} trials"
    check_limits([SimulationCost(num_trials * trial_time, "--replicas", cause, "use 1,000")])


@contextmanager
def locate_limit_errors(path: str, changes: Sequence[str]) -> Iterator[None]:
    """Re-raise `TooExpensive` with the plan file line or `--set` option that caused it."""
    try:
        yield
    except TooExpensive as error:
        from rehearsal.simulator.planning.text.file_reader import read_text
        from rehearsal.simulator.planning.text.overrides import (
            attribute_to_overrides,
            parse_override,
        )
        from rehearsal.simulator.planning.text.parser import locate_issues

        if error.faults[0].key.startswith("--"):
            raise TooExpensive(error.faults, "the command line") from None
        issues = attribute_to_overrides(
            [parse_override(change) for change in changes], error.faults
        )
        raise TooExpensive(locate_issues(issues, read_text(path)), path) from None


def _run_monte_carlo_trials(
    plan: ResolvedPlan, first_result: Result, num_trials: int, seed: int, options: dict[str, Any]
) -> dict[str, object]:
    """Repeat a prediction with further random seeds, and return statistics over all trials."""
    from rehearsal.simulator.prediction.results.trial_statistics import (
        get_trial_metrics,
        percentiles,
        summarize_trials,
    )
    from rehearsal.simulator.prediction.sweeping.monte_carlo_trials import run_trials

    first_metrics = get_trial_metrics(first_result)
    if plan.is_run or plan.cluster.has_graph:
        other_metrics = run_trials(plan, range(seed + 1, seed + num_trials), options)
    else:  # no part of the step is random
        other_metrics = [first_metrics] * (num_trials - 1)
    trial_statistics = summarize_trials([first_metrics, *other_metrics])
    if plan.run is not None:
        from rehearsal.simulator.prediction.budget.run_cost import sample_run_duration

        run_times = [
            sample_run_duration(plan, step_time, seed + index)
            for index, (step_time, *_) in enumerate([first_metrics, *other_metrics])
        ]
        trial_statistics["run_time_s"] = percentiles(run_times)
        if first_result.cost and first_result.cost.money is not None:
            cost_per_second = first_result.cost.money / first_result.cost.time_s
            trial_statistics["run_money"] = percentiles(
                [cost_per_second * time for time in run_times]
            )
    return trial_statistics


def _format_optional_sections(result: Result, *, explain: bool, sources: bool) -> dict[str, str]:
    """Return the texts for `--explain` and `--sources`, by option name."""
    texts = {}
    if explain:
        from rehearsal.simulator.output.reporting.critical_path import format_critical_path

        texts["explain"] = format_critical_path(result)
    if sources:
        from rehearsal.simulator.output.reporting.citations import format_sources

        texts["sources"] = format_sources(result)
    return texts


def _predict_non_training(
    plan: CollectivePlan | SimilaritySearchPlan,
    plot_network: Path | None,
    seed: int,
    *,
    as_json: bool,
) -> None:
    """Predict a collective benchmark or a similarity search."""
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

    if isinstance(plan, CollectivePlan):
        _check_plots(plan, None, plot_network)
        _predict_collective(plan, plot_network, seed, as_json=as_json)
        return
    if plot_network:
        raise click.UsageError("--plot-network is not supported for similarity search plans")
    _predict_similarity_search(plan, as_json=as_json)


def _predict_collective(
    plan: CollectivePlan, plot_network: Path | None, seed: int, *, as_json: bool
) -> None:
    """Predict and print one collective, and plot its network if requested."""
    from rehearsal.simulator.output.reporting.collective import format_collective_report
    from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective

    result = predict_collective(plan, seed=seed)
    notes = _unused_key_notes(
        plan, lambda variant: predict_collective(variant, seed=seed).to_json()
    )
    print_notes(notes)
    if as_json:
        from rehearsal.simulator.output.reporting.plausibility_warnings import collective_warnings

        print_json({**result.to_json(), "notes": [*notes, *collective_warnings(result)]})
    else:
        print_result(format_collective_report(result))
    if plot_network:
        network = result.network
        link_utilization = network.utilization(result.time_s) if network else None
        _save_network_plot(plan, link_utilization, plot_network, seed)


def _predict_similarity_search(plan: SimilaritySearchPlan, *, as_json: bool) -> None:
    from rehearsal.simulator.output.reporting.similarity_search import (
        format_similarity_search_report,
    )
    from rehearsal.simulator.prediction.similarity_search.search_prediction import predict_search

    result = predict_search(plan)
    notes = _unused_key_notes(plan, lambda variant: predict_search(variant).to_json())
    print_notes(notes)
    if as_json:
        print_json({**result.to_json(), "notes": notes})
    else:
        print_result(format_similarity_search_report(result))
    if not result.fits:
        raise Infeasible("the plan is valid, but infeasible: out of memory")


def _unused_key_notes(
    plan: _NonTrainingPlan, to_json: Callable[[_NonTrainingPlan], dict[str, Any]]
) -> list[str]:
    from rehearsal.simulator.output.reporting.plan_notes import unused_key_notes
    from rehearsal.simulator.prediction.unused_keys import find_unused_keys_with

    return unused_key_notes(find_unused_keys_with(plan, to_json))


def _check_plots(plan: Plan | CollectivePlan, plot: Path | None, network: Path | None) -> None:
    """Reject an unsupported image format or a missing network before predicting."""
    check_plot_path(plot)
    check_plot_path(network)
    if network:
        from rehearsal.simulator.output.plot import check_network

        check_network(plan)


def _write_outputs(
    result: Result, trace: Path | None, plot: Path | None, html: Path | None
) -> None:
    """Write the requested trace, plot and HTML page."""
    if trace:
        from rehearsal.simulator.output.reporting.chrome_trace import write_trace

        with output_file(trace) as file:
            write_trace(result, file)
    if plot:
        from rehearsal.simulator.output.plot import plot_breakdown

        with output_file(plot) as file:
            plot_breakdown(result, file)
    if html:
        with output_file(html) as file:
            result.to_html(file)


def _plot_result_network(result: Result, path: Path, seed: int) -> None:
    """Plot the network of a prediction, coloured by link utilization."""
    from rehearsal.simulator.prediction.results.links import utilization

    link_utilization = utilization(result) if result.routed else None
    if result.run is not None and result.run.link_usage is not None:
        link_utilization = result.run.link_usage.utilization
    _save_network_plot(result.plan, link_utilization, path, seed)


def _save_network_plot(
    plan: Plan | CollectivePlan, link_utilization: FloatArray | None, path: Path, seed: int
) -> None:
    from rehearsal.simulator.output.plot import plot_network

    with output_file(path) as file:
        plot_network(plan, file, utilization=link_utilization, seed=seed)


def _check_outcome(plan: Plan, result_json: dict[str, Any]) -> None:
    """Raise if the plan is infeasible or misses an `[expect]` bound."""
    from rehearsal.simulator.planning.rules.expectations import failed_expectations

    if result_json["status"] != "completed":
        reason = str(result_json["status"]).replace("_", " ")
        raise Infeasible(f"the plan is valid, but infeasible: {reason}")
    if failed_checks := failed_expectations(plan.expect, result_json):
        raise ExpectationFailed("\n".join(failed_checks))


@click.command(name=DEFAULT_COMMAND)
@plan_options
@json_option
@click.option(
    "--trace",
    type=OUTPUT_FILE,
    help="Save the simulated timeline as a Chrome trace (opens in Perfetto).",
)
@click.option("--plot", type=OUTPUT_FILE, help="Save a plot of the step time and memory breakdown.")
@click.option(
    "--html", type=OUTPUT_FILE, help="Save the full report as a self-contained HTML page."
)
@click.option(
    "--plot-network",
    type=OUTPUT_FILE,
    help="Save a plot of the network topology with the load on each link.",
)
@click.option(
    "--explain",
    is_flag=True,
    help="Also print the critical path and how each operation on it was estimated.",
)
@click.option(
    "--sources",
    is_flag=True,
    help="Also print the sources of the hardware and calibration constants.",
)
@click.option("--seed", type=int, default=0, show_default=True, help="Random seed.")
@click.option(
    "--replicas",
    "--trials",
    "replicas",
    cls=AliasedOption,
    type=click.IntRange(min=1),
    help="Number of Monte Carlo trials, each with its own seed; reports the spread.",
)
@click.option(
    "--expand",
    is_flag=True,
    help="Simulate each point-to-point message of every collective on the network"
    " topology (slow; for cross-checking).",
)
@click.option(
    "--unfolded",
    is_flag=True,
    hidden=True,
    help="Simulate every rank instead of one per group of identical ranks.",
)
def predict(**options: Any) -> None:
    """Predict one plan and print a report (the default command)."""
    outputs = (options[name] for name in ("trace", "plot", "html", "plot_network"))
    check_output_paths([options["plan"]], *outputs)
    with locate_limit_errors(options["plan"], options["changes"]):
        predict_plan(**options)
