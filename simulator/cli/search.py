"""`simulate search`: find the best parallel layout."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from rehearsal.simulator.cli.command_io import (
    check_plot_path,
    load_training_plan,
    output_file,
    print_table,
    save_page,
    save_result,
)
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    check_output_paths,
    debug_option,
    explain_option,
    fresh_option,
    html_option,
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
    from rehearsal.simulator.analyses.search.search_input import SearchInput


@click.command()
@click.argument("plans", metavar="PLAN.toml...", nargs=-1, required=True)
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
@html_option
@click.option("--energy", is_flag=True, help="Also show the energy of each whole run.")
@on_option
@fresh_option
def search(  # noqa: PLR0913, PLR0917 - one parameter per option
    plans: Sequence[str],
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
    html: Path | None,
    energy: bool,
    on: str | None,
    fresh: bool,
) -> None:
    """Find the best parallel layout for a plan, or the best of several offers.

    Searches the parallelism degrees, pipeline schedule, layers per stage, micro-batch
    size, activation checkpointing and ZeRO sharding. The model and hardware stay the same,
    and so does the global batch unless a node count needs another to meet --within. The plan
    needs no valid layout to start from. With [rollout], it also chooses the GPUs that
    generate and their TP size. A layout may get the settings that OOM advice names, such
    as reduce_each, in order to fit. On unequal nodes, it also splits the layers and the
    batch by speed.

    To choose a cluster, give one plan for each offer, or sweep one plan's keys with --over.
    Each gets its best layout, and the table compares their duration and cost.
    """
    check_plot_path(plot)
    check_output_paths(plans, csv, plot, html)
    # Of several plans, none may be replaced, since the winner may be another.
    check_output_paths(plans, csv, plot, html, write, updated=() if plans[1:] else plans)
    sweep_values = parse_over_options(over, allow_joined_keys=True)
    from rehearsal.simulator.analyses.search import search as run_search
    from rehearsal.simulator.prediction.sweeping.point_ranges import reading_at_once

    files = [_load_file(path, changes, sweep_values, keep) for path in plans]
    inputs = [file.search_input for file in files]
    options: dict[str, Any] = {"nodes": nodes, "keep": keep, "margin": margin}
    options |= {"on": on, "fresh": fresh, "within": within}
    options |= {"budget": budget, "any_library": any_library, "energy": energy}
    source = inputs if inputs[1:] else inputs[0]
    result: Search | HardwareSearch
    with reading_at_once():
        result = run_search(source, objective, over=sweep_values or None, **options)
    has_ranges = print_table(result, as_json=as_json, explain=explain)
    if has_ranges:
        save_result(result, csv, plot, is_complete=not result.is_interrupted)
        save_page(result, html, plans)
    if write:
        _write_best(result, files, changes, write)
    if result.is_interrupted or not has_ranges:
        raise KeyboardInterrupt
    if not result.best:
        scope = " within the limits" if within else ""
        raise Infeasible(f"the search found no layout{scope}")


class _PlanFile(NamedTuple):
    """A plan file, which is read only once since it may be a pipe."""

    text: str
    content: Mapping[str, Any]
    search_input: SearchInput


def _load_file(
    path: str, changes: Sequence[str], sweep_values: Mapping[Any, Any], keep: Sequence[str]
) -> _PlanFile:
    from rehearsal.simulator.analyses.search.search_input import SearchInput
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.planning.text.overrides import to_overrides
    from rehearsal.simulator.planning.text.parser import load_toml
    from rehearsal.simulator.planning.text.swept_values import load_swept_plan

    text, content = load_toml(path)
    if content.keys() & set(Plan.kind.forbidden_tables):
        load_training_plan(path, changes, "search")  # refuses other kinds of plan
    search_input = load_swept_plan(
        lambda each: SearchInput.from_text(text, content, path, to_overrides(each), keep),
        changes,
        sweep_values,
    )
    return _PlanFile(text, content, search_input)


def _write_best(
    result: Search | HardwareSearch,
    files: Sequence[_PlanFile],
    changes: Sequence[str],
    target: Path,
) -> None:
    """Save the winner's file with its best layout, and keep the file's comments."""
    from rehearsal.simulator.analyses.named_variants import PLAN_KEY
    from rehearsal.simulator.analyses.search import Search
    from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS
    from rehearsal.simulator.analyses.search.plan_editing import apply_layout_to_text
    from rehearsal.simulator.planning.text.bare_key_names import resolve_overrides
    from rehearsal.simulator.planning.text.overrides import parse_override

    if (best := result.best) is None:
        return
    file = files[0]
    winner = result if isinstance(result, Search) else result.ranked[0].search
    assert winner
    if not isinstance(result, Search) and result.offers:
        file = files[[*result.offers].index(result.best_settings[PLAN_KEY])]
    overrides = resolve_overrides([*map(parse_override, changes)], file.content)
    settings = {override.key: override.value for override in overrides}
    needed = winner.list_overrides(winner.ranked[0])
    settings |= {key: value for key, value in needed.items() if key not in LAYOUT_KEYS.values()}
    if best.cluster.gpus is None:  # a count of nodes has replaced it, if it was set
        settings["cluster.gpus"] = None
    source = Path(file.search_input.origin.path)
    new_text = apply_layout_to_text(file.text, best, settings, source, target)
    with output_file(target, is_complete=not result.is_interrupted) as path:
        path.write_text(new_text, encoding="utf-8", newline="")
