"""`simulate compare`: compare plans, or a plan with a profiler trace."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import click

from rehearsal.simulator.cli.command_io import (
    check_plot_path,
    load_training_plan,
    print_report,
    save_page,
    save_result,
    save_timeline,
)
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    check_output_paths,
    debug_option,
    engine_option,
    explain_option,
    html_option,
    json_option,
    plot_timeline_option,
    set_option,
)

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.comparing import Comparison
    from rehearsal.simulator.analyses.comparing.comparison_study import ComparisonStudy
    from rehearsal.simulator.analyses.traces import TraceComparison
    from rehearsal.simulator.prediction.results.prediction import Engine


@click.command()
@click.argument("first", metavar="A.toml")
@click.argument("others", metavar="[B.toml...|TRACE.json]", nargs=-1)
@set_option
@engine_option
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    help="Number of training steps in the trace, if it has no step markers.",
)
@click.option("--csv", type=OUTPUT_FILE, help="Save the table as CSV.")
@click.option("--plot", type=OUTPUT_FILE, help="Save a plot of the comparison.")
@html_option
@plot_timeline_option
@debug_option
@json_option
@explain_option
def compare(  # noqa: PLR0913, PLR0917 - one parameter per option
    first: str,
    others: Sequence[str],
    changes: Sequence[str],
    engine: Engine,
    steps: int | None,
    csv: Path | None,
    plot: Path | None,
    html: Path | None,
    plot_timeline: Path | None,
    as_json: bool,
    explain: bool,
) -> None:
    """Compare plans, or a plan with a profiler trace.

    For two plans, the change in step time and memory is attributed to each key that
    differs. With one plan, --set defines the second; with two, --set applies to both.
    More plans get a row each, with the key that sets them apart most from the first.

    For a PyTorch profiler trace, a trace of --trace, a Horovod Timeline or a training
    log, measured and predicted times are shown side by side, with a possible cause
    of a difference. A profiler trace gives the time per kernel class, and a directory
    with one trace per rank also separates waiting from transfer.
    """
    from rehearsal.simulator.planning.text.overwrite_protection import list_measurement_files

    check_plot_path(plot)
    check_plot_path(plot_timeline)
    inputs = [first, *(file for other in others for file in list_measurement_files(other))]
    check_output_paths(inputs, csv, plot, html, plot_timeline)
    comparison: Comparison | ComparisonStudy | TraceComparison
    paths = [first, *others]
    if any(map(is_trace, others)):
        if others[1:]:
            raise click.UsageError("a trace is compared with one plan: pass PLAN.toml TRACE")
        if plot_timeline:
            raise click.UsageError("--plot-timeline requires two plans; open a trace in Perfetto")
        plan = load_training_plan(first, changes, "compare")
        # Imported by name, because `calibration` is a layer above `simulator`.
        compare_trace = import_module(
            "rehearsal.calibration.from_training.trace_diagnosis"
        ).compare_trace
        comparison = compare_trace(plan, others[0], num_steps=steps, engine=engine)
        paths = [first]
    elif steps:
        raise click.UsageError("--steps requires a trace file")
    elif not (others or changes):
        raise click.UsageError(
            "nothing to compare: pass a second plan, a trace, or --set KEY=VALUE"
        )
    else:
        comparison = _compare_plans(paths, changes, engine)
    print_report(comparison, as_json=as_json, explain=explain)
    save_result(comparison, csv, plot)
    save_page(comparison, html, paths)
    save_timeline(comparison, plot_timeline)


def _compare_plans(
    paths: Sequence[str], changes: Sequence[str], engine: Engine
) -> Comparison | ComparisonStudy:
    """Compare the plans of several files, or that of one file with and without the changes."""
    plans = [load_training_plan(path, changes, "compare") for path in paths]
    if len(paths) == 1:
        plans.insert(0, load_training_plan(paths[0], (), "compare"))
    from rehearsal.simulator.analyses.comparing import entry_point

    if len(plans) > 2:
        study = entry_point.compare(plans, engine=engine)
        return entry_point.with_study_origins(study, paths, changes)
    return entry_point.with_origins(entry_point.compare(plans[0], plans[1], engine), paths, changes)


def is_trace(path: str) -> bool:
    """Whether a path is a directory or has the extension of a trace or log."""
    from rehearsal.simulator.analyses.traces.trace_comparison import is_log_path

    is_directory = os.path.isdir(path)  # noqa: PTH112 - Path raises on long names
    return is_directory or is_log_path(path) or path.removesuffix(".gz").endswith(".json")
