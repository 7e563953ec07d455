"""`simulate PLAN.toml`: predict one plan and print its report."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast
from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from rehearsal.simulator.cli.command_io import (
    check_plot_path,
    load_plan,
    output_file,
    print_json,
    print_report,
    print_result,
    save_timeline,
)
from rehearsal.simulator.cli.default_command_group import DEFAULT_COMMAND
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    check_output_paths,
    json_option,
    plan_options,
)
from rehearsal.simulator.errors import ExpectationFailed, Infeasible, TooExpensive

if TYPE_CHECKING:
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.results.prediction import Engine
    from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan


def predict_plan(  # noqa: PLR0913 - one parameter per option
    plan: str,
    *,
    changes: Sequence[str],
    engine: Engine,
    as_json: bool,
    trace: Path | None,
    plot: Path | None,
    html: Path | None,
    plot_network: Path | None,
    plot_timeline: Path | None,
    explain: bool,
    sources: bool,
    seed: int,
    trials: int | None,
    expand: bool,
    unfolded: bool,
) -> None:
    """Predict the plan in a file, then print and write the requested outputs."""
    loaded_plan = load_plan(plan, changes)
    from rehearsal.simulator.planning.plan import Plan

    if not isinstance(loaded_plan, Plan):
        if trace or plot or plot_timeline or html or sources:
            problem = "--trace, --plot, --plot-timeline, --html and --sources"
            problem += " require a training plan"
            raise click.UsageError(problem)
        _predict_non_training(loaded_plan, plot_network, seed, as_json=as_json, explain=explain)
        return
    _check_plots(loaded_plan, plot, plot_network)
    check_plot_path(plot_timeline)
    from rehearsal.simulator.prediction.resolve import resolve_plan
    from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost

    check_simulation_cost(loaded_plan)
    if trials:
        from rehearsal.simulator.prediction.trials import check_num_trials

        check_num_trials(loaded_plan, trials, "--trials")
    resolved = resolve_plan(loaded_plan)
    from rehearsal.simulator.api import format_optional_sections, wrap_prediction
    from rehearsal.simulator.prediction.predict import predict as predict_resolved

    options: dict[str, Any] = {"engine": engine, "is_folded": not unfolded, "is_expanded": expand}
    result = wrap_prediction(predict_resolved(resolved, seed=seed, **options), trials, options)
    needs_json = as_json or loaded_plan.expect.model_fields_set  # building it takes time
    result_json = result.to_json(assumptions=as_json) if needs_json else {"status": result.status}
    if as_json:
        texts = format_optional_sections(result, explain=explain, sources=sources)
        print_json({**result_json, "notes": result.notes, **texts})
    else:
        print_result(result.text(explain=explain, sources=sources))
    for path, write in (
        (trace, result.save_trace),
        (plot, result.plot),
        (html, result.to_html),
        (plot_network, result.plot_network),
    ):
        if path:
            with output_file(path) as file:
                write(file)
    save_timeline(result, plot_timeline)
    # Last, so that an infeasible plan still gets its report and files.
    _check_outcome(loaded_plan, result_json)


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


def _predict_non_training(
    plan: CollectivePlan | SimilaritySearchPlan,
    plot_network: Path | None,
    seed: int,
    *,
    as_json: bool,
    explain: bool,
) -> None:
    """Predict a collective benchmark or a similarity search."""
    from rehearsal.simulator.output.reporting.benchmark_prediction import predict_benchmark
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

    if isinstance(plan, CollectivePlan):
        _check_plots(plan, None, plot_network)
    elif plot_network or explain:
        option = "--plot-network" if plot_network else "--explain"
        raise click.UsageError(f"{option} is not supported for similarity search plans")
    result = predict_benchmark(plan, seed)
    print_report(result, as_json=as_json, explain=explain)
    if plot_network:
        with output_file(plot_network) as file:
            result.plot_network(file)
    if not isinstance(plan, CollectivePlan) and not result.prediction.fits:
        raise Infeasible("the plan is valid, but infeasible: out of memory")


def _check_plots(plan: Plan | CollectivePlan, plot: Path | None, network: Path | None) -> None:
    """Reject an unsupported image format or a missing network before predicting."""
    check_plot_path(plot)
    check_plot_path(network)
    if network:
        from rehearsal.simulator.output.plot.network_plot import check_network

        check_network(plan)


def _check_outcome(plan: Plan, result_json: dict[str, Any]) -> None:
    """Raise if the plan is infeasible or misses an `[expect]` bound."""
    from rehearsal.simulator.planning.rules.expectations import failed_expectations

    if result_json["status"] != "completed":
        reason = str(result_json["status"]).replace("_", " ").replace("cannot", "it cannot")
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
    "--plot-timeline",
    type=OUTPUT_FILE,
    help="Save a plot of the workers' steps, waits and messages; for a plain all-reduce, of the"
    " ops of one step.",
)
@click.option(
    "--explain",
    is_flag=True,
    help="Also print all assumptions, the collectives, and the critical path with its formulas.",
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
    "trials",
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
    names = "trace", "plot", "html", "plot_network", "plot_timeline"
    outputs = (options[name] for name in names)
    check_output_paths([options["plan"]], *outputs)
    with locate_limit_errors(options["plan"], options["changes"]):
        predict_plan(**options)
