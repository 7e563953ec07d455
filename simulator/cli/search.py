"""`simulate search`: find the best parallel layout."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from rehearsal.simulator.cli.command_io import (
    check_plot_path,
    load_training_plan,
    output_file,
    print_table,
    save_result,
)
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    check_output_paths,
    debug_option,
    explain_option,
    fresh_option,
    json_option,
    on_option,
    set_option,
    within_option,
)
from rehearsal.simulator.cli.sweep_arguments import parse_over_options
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.primitives.value_ranges import RANGE_HELP

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search import HardwareSearch, Search
    from rehearsal.simulator.analyses.search.request import Objective


@click.command()
@click.argument("plan", metavar="PLAN.toml")
@set_option
@debug_option
@json_option
@explain_option
@click.option(
    "--for",
    "objective",
    type=click.Choice(["time", "throughput", "devices", "days", "cost", "money", "energy"]),
    default="time",
    show_default=True,
    help="What to optimize: step time, throughput per GPU, GPU count, or the duration,"
    " cost or energy of the whole run. money is another name for cost.",
)
@within_option
@click.option("--nodes", metavar="N1,N2,...", help=f"Node counts to try; {RANGE_HELP}.")
@click.option(
    "--over",
    metavar="KEY=V1,V2,...",
    multiple=True,
    help="Search once for each value, as in cluster.network.link=A,B. Keys joined by +"
    " change together.",
)
@click.option(
    "--keep",
    metavar="KEY",
    multiple=True,
    help="Keep the plan's value of KEY, such as parallelism.zero.",
)
@click.option(
    "--margin",
    type=float,
    default=0.05,
    show_default=True,
    help="Fraction of GPU memory to leave free. The best layout is never close to OOM,"
    " whatever the margin.",
)
@click.option(
    "--budget",
    type=float,
    metavar="SECONDS",
    help="Stop after this time and return the best layout so far.",
)
@click.option(
    "--any-library", is_flag=True, help="Also consider layouts that training.library cannot launch."
)
@click.option("--write", type=OUTPUT_FILE, help="Write the plan with the best layout.")
@click.option("--csv", type=OUTPUT_FILE, help="Write the table as CSV.")
@click.option("--plot", type=OUTPUT_FILE, help="Save a plot of the table.")
@click.option("--energy", is_flag=True, help="Also show the energy of each whole run.")
@on_option
@fresh_option
def search(  # noqa: PLR0913, PLR0917 - one parameter per option
    plan: str,
    changes: Sequence[str],
    as_json: bool,
    explain: bool,
    objective: Objective,
    within: dict[str, str],
    nodes: str | None,
    over: Sequence[str],
    keep: Sequence[str],
    margin: float,
    budget: float | None,
    any_library: bool,
    write: Path | None,
    csv: Path | None,
    plot: Path | None,
    energy: bool,
    on: str | None,
    fresh: bool,
) -> None:
    """Find the best parallel layout for a plan.

    Searches the parallelism degrees, pipeline schedule, layers per stage, micro-batch
    size, activation checkpointing and ZeRO sharding. The model and hardware stay the same,
    and so does the global batch unless a node count needs another to meet --within. The plan
    needs no valid layout to start from. With [rollout], it also chooses the GPUs that
    generate and their TP size. A layout may get the settings that OOM advice names, such
    as reduce_each, in order to fit. On unequal nodes, it also splits the layers and the
    batch by speed.

    To choose a cluster, sweep its keys with --over: each GPU type, node count and
    network gets its best layout, and the table compares their duration and cost.
    """
    check_plot_path(plot)
    check_output_paths([plan], csv, plot)
    check_output_paths([plan], csv, plot, write, updated=[plan])
    sweep_values = parse_over_options(over, allow_joined_keys=True)
    from rehearsal.simulator.analyses.search import search as run_search
    from rehearsal.simulator.analyses.search.search_input import SearchInput
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.planning.text.bare_key_names import resolve_overrides
    from rehearsal.simulator.planning.text.overrides import parse_override, to_overrides
    from rehearsal.simulator.planning.text.parser import load_toml
    from rehearsal.simulator.planning.text.swept_values import load_swept_plan
    from rehearsal.simulator.prediction.sweeping.point_ranges import reading_at_once

    overrides = [parse_override(change) for change in changes]
    text, content = load_toml(plan)
    if content.keys() & set(Plan.kind.forbidden_tables):
        load_training_plan(plan, changes, "search")  # refuses other kinds of plan
    search_input = load_swept_plan(
        lambda each: SearchInput.from_text(text, content, plan, to_overrides(each), keep),
        changes,
        sweep_values,
    )
    options: dict[str, Any] = {"nodes": nodes, "keep": keep, "margin": margin}
    options |= {"on": on, "fresh": fresh, "within": within}
    options |= {"budget": budget, "any_library": any_library}
    settings = {override.key: override.value for override in resolve_overrides(overrides, content)}
    result: Search | HardwareSearch
    with reading_at_once():
        if sweep_values:
            result = clusters = run_search(search_input, objective, over=sweep_values, **options)
            winner = clusters.ranked[0].search if clusters.ranked else None
        else:
            result = winner = run_search(search_input, objective, **options)
    has_ranges = print_table(result, as_json=as_json, energy=energy, explain=explain)
    is_complete = not result.is_interrupted
    if has_ranges:
        save_result(result, csv, plot, is_complete=is_complete)
    if write and winner and result.best:
        from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS
        from rehearsal.simulator.analyses.search.plan_editing import apply_layout_to_text

        needed = winner.list_overrides(winner.ranked[0])
        settings |= {key: value for key, value in needed.items() if key not in LAYOUT_KEYS.values()}
        if result.best.cluster.gpus is None:  # a count of nodes has replaced it, if it was set
            settings["cluster.gpus"] = None
        new_text = apply_layout_to_text(text, result.best, settings, Path(plan), write)
        with output_file(write, is_complete=is_complete) as file:
            file.write_text(new_text, encoding="utf-8", newline="")
    if result.is_interrupted or not has_ranges:
        raise KeyboardInterrupt
    if not result.best:
        scope = " within the limits" if within else ""
        raise Infeasible(f"the search found no layout{scope}")
