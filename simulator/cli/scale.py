"""`simulate scale`: sweep plan keys for one or several plans."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from rehearsal.simulator.cli.command_io import (
    check_plot_path,
    load_plan,
    load_training_plan,
    print_table,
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
    fresh_option,
    html_option,
    json_option,
    on_option,
    plot_timeline_option,
    set_option,
    within_option,
)
from rehearsal.simulator.cli.sweep_arguments import parse_over_options
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.primitives.value_ranges import RANGE_HELP

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.scaling import Scaling
    from rehearsal.simulator.output.reporting.dataframes import Tabular
    from rehearsal.simulator.prediction.results.prediction import Engine


@click.command()
@click.argument("plans", metavar="PLAN.toml...", nargs=-1, required=True)
@set_option
@engine_option
@debug_option
@json_option
@explain_option
@click.option(
    "--over",
    metavar="KEY=V1,V2,...",
    multiple=True,
    help=f"Values to sweep for a plan key; {RANGE_HELP}. Repeat --over to sweep all"
    " combinations. Join keys with + to vary them together: A+B=1+2,3+4. The key"
    " `parallelism` takes kinds, which replace the plan's layout: data, fsdp, tensor, pipeline,"
    " context, expert and hybrid.",
)
@within_option
@click.option(
    "--weak", is_flag=True, help="Weak scaling: grow the global batch size with the number of GPUs."
)
@click.option("--energy", is_flag=True, help="Also show the energy of each whole run.")
@click.option(
    "--show",
    metavar="QUANTITY",
    help="The quantity in the table and the plot, such as throughput, efficiency, memory or cost."
    " Default: one that the swept keys change.",
)
@click.option("--csv", type=OUTPUT_FILE, help="Save the table as CSV.")
@click.option("--plot", type=OUTPUT_FILE, help="Save a plot: curves over a numeric key.")
@html_option
@plot_timeline_option
@on_option
@fresh_option
def scale(  # noqa: PLR0913, PLR0917 - one parameter per option
    plans: Sequence[str],
    changes: Sequence[str],
    engine: Engine,
    as_json: bool,
    explain: bool,
    over: Sequence[str],
    within: dict[str, str],
    weak: bool,
    energy: bool,
    show: str | None,
    csv: Path | None,
    plot: Path | None,
    html: Path | None,
    plot_timeline: Path | None,
    on: str | None,
    fresh: bool,
) -> None:
    """Sweep plan keys, such as the number of GPUs, and report scaling efficiency.

    Several keys give a table of one quantity, with a numeric key across its columns.
    Several plans count as a further key. They need no --over: the best is then the cheapest
    plan that meets the limits, or the fastest if they cost the same per hour or have no price.
    Plans with [collective] give the time and bandwidth of each point.
    """
    if not over and len(plans) == 1:
        raise click.UsageError("nothing to sweep: pass --over KEY=V1,V2,..., or several plans")
    from rehearsal.simulator.analyses.scaling import CollectiveScaling, ScalingStudy
    from rehearsal.simulator.analyses.scaling import scale as run_sweep
    from rehearsal.simulator.analyses.scaling.entry_point import set_origins
    from rehearsal.simulator.planning.text.swept_values import load_swept_plan
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.sweeping.point_ranges import reading_at_once
    from rehearsal.simulator.process.atomic_write import AutosavedFile

    swept = dict(text.partition("=")[::2] for text in over)
    loaded_plans = [load_swept_plan(partial(load_plan, plan), changes, swept) for plan in plans]
    is_collective = any(isinstance(plan, CollectivePlan) for plan in loaded_plans)
    for path, plan in zip(plans, loaded_plans, strict=True):
        if "similarity_search" in plan.kind.required_tables:
            load_training_plan(path, changes, "scale")  # refuses it
    tables = CollectivePlan.kind.required_tables if is_collective else None
    sweep_values = parse_over_options(over, allow_joined_keys=True, tables=tables)
    check_plot_path(plot)
    check_plot_path(plot_timeline)
    if plot_timeline and is_collective:
        raise click.UsageError("--plot-timeline requires a training plan")
    check_output_paths(plans, csv, plot, html, plot_timeline)
    csv_file = AutosavedFile(csv)

    def autosave(partial_result: Tabular) -> None:
        csv_file.autosave(partial_result.to_csv)

    source: Any = loaded_plans if len(loaded_plans) > 1 else loaded_plans[0]
    with reading_at_once(all_ranges=bool(as_json or explain or csv or html)):
        scaling: Scaling | ScalingStudy | CollectiveScaling = run_sweep(
            source,
            sweep_values,
            engine,
            within=within,
            weak=weak,
            energy=energy,
            show=show,
            on=on,
            fresh=fresh,
            keep=autosave if csv else None,
        )
    set_origins(scaling, plans, changes)
    parts = scaling.scalings if isinstance(scaling, ScalingStudy) else (scaling,)
    points = [point for part in parts for point in part.points]
    has_ranges = print_table(scaling, as_json=as_json, explain=explain)
    table_file = csv_file if csv and points else None
    plot = plot if has_ranges else None  # its bands need them; a CSV's came with the points
    save_result(scaling, table_file, plot, is_complete=not scaling.is_interrupted)
    save_page(scaling, html if has_ranges and points else None, plans)
    if scaling.is_interrupted or not has_ranges:
        raise KeyboardInterrupt
    if not any(point.is_feasible for point in points):
        raise Infeasible("no configuration in the sweep can run")
    save_timeline(scaling, plot_timeline)
