"""`simulate compare`: compare two plans, or a plan with a profiler trace."""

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
    save_result,
    save_timeline,
)
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    check_output_paths,
    debug_option,
    engine_option,
    explain_option,
    json_option,
    plot_timeline_option,
    set_option,
)

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.comparing import Comparison
    from rehearsal.simulator.analyses.traces import TraceComparison
    from rehearsal.simulator.prediction.results.prediction import Engine


@click.command()
@click.argument("first", metavar="A.toml")
@click.argument("second", metavar="[B.toml|TRACE.json]", required=False)
@set_option
@engine_option
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    help="Number of training steps in the trace, if it has no step markers.",
)
@click.option("--csv", type=OUTPUT_FILE, help="Save the table as CSV.")
@click.option("--plot", type=OUTPUT_FILE, help="Save a plot of the comparison.")
@plot_timeline_option
@debug_option
@json_option
@explain_option
def compare(  # noqa: PLR0913, PLR0917 - one parameter per option
    first: str,
    second: str | None,
    changes: Sequence[str],
    engine: Engine,
    steps: int | None,
    csv: Path | None,
    plot: Path | None,
    plot_timeline: Path | None,
    as_json: bool,
    explain: bool,
) -> None:
    """Compare two plans, or a plan with a profiler trace.

    For two plans, the change in step time and memory is attributed to each key that
    differs. With one plan, --set defines the second; with two, --set applies to both.

    For a PyTorch profiler trace, a trace of --trace, a Horovod Timeline or a training
    log, measured and predicted times are shown side by side, with a possible cause
    of a difference. A profiler trace gives the time per kernel class, and a directory
    with one trace per rank also separates waiting from transfer.
    """
    from rehearsal.simulator.planning.text.overwrite_protection import list_measurement_files

    check_plot_path(plot)
    check_plot_path(plot_timeline)
    inputs = [first, *(list_measurement_files(second) if second else ())]
    check_output_paths(inputs, csv, plot, plot_timeline)
    comparison: Comparison | TraceComparison
    if second is not None and is_trace(second):
        if plot_timeline:
            raise click.UsageError("--plot-timeline requires two plans; open a trace in Perfetto")
        plan = load_training_plan(first, changes, "compare")
        # Imported by name, because `calibration` is a layer above `simulator`.
        compare_trace = import_module(
            "rehearsal.calibration.from_training.trace_diagnosis"
        ).compare_trace
        comparison = compare_trace(plan, second, num_steps=steps, engine=engine)
    elif steps:
        raise click.UsageError("--steps requires a trace file")
    elif second is None and not changes:
        raise click.UsageError(
            "nothing to compare: pass a second plan, a trace, or --set KEY=VALUE"
        )
    else:
        before = load_training_plan(first, changes if second else (), "compare")
        after = load_training_plan(second or first, changes, "compare")
        from rehearsal.simulator.analyses.comparing import compare as compare_plans
        from rehearsal.simulator.analyses.comparing.attribution import with_origins

        comparison = with_origins(compare_plans(before, after, engine), first, second, changes)
    print_report(comparison, as_json=as_json, explain=explain)
    save_result(comparison, csv, plot)
    save_timeline(comparison, plot_timeline)


def is_trace(path: str) -> bool:
    """Whether a path is a directory or has the extension of a trace or log."""
    from rehearsal.simulator.analyses.traces.trace_comparison import is_log_path

    is_directory = os.path.isdir(path)  # noqa: PTH112 - Path raises on long names
    return is_directory or is_log_path(path) or path.removesuffix(".gz").endswith(".json")
