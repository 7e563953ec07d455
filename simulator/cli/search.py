"""`simulate search`: find the best parallel layout."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from rehearsal.simulator.cli.options import (
    FILE,
    check_outputs,
    debug_option,
    fresh_option,
    json_option,
    on_option,
    set_option,
)
from rehearsal.simulator.cli.plans_and_results import (
    load_training,
    print_json,
    print_result,
    writing,
)
from rehearsal.simulator.cli.ranges import GRAMMAR, numbers, ranges
from rehearsal.simulator.errors import Fault, Infeasible, PlanError

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search import Machines, Search
    from rehearsal.simulator.analyses.search.request import Objective


@click.command()
@click.argument("plan", metavar="PLAN.toml")
@set_option
@debug_option
@json_option
@click.option(
    "--for",
    "objective",
    type=click.Choice(["time", "throughput", "devices", "days", "money", "energy"]),
    default="time",
    show_default=True,
    help="What to optimize: step time, throughput per GPU, GPU count, or the duration,"
    " cost or energy of the whole run.",
)
@click.option(
    "--within",
    metavar="NAME=VALUE",
    multiple=True,
    help="A limit on the whole run: days=30, money=250000 or energy='500 MWh'.",
)
@click.option("--nodes", metavar="N1,N2,...", help=f"Node counts to try; {GRAMMAR}.")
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
@click.option("--write", type=FILE, help="Write the plan with the best layout.")
@click.option("--csv", type=FILE, help="Write the table as CSV.")
@on_option
@fresh_option
def search(  # noqa: PLR0913, PLR0917 - one parameter per option
    plan: str,
    changes: Sequence[str],
    as_json: bool,
    objective: Objective,
    within: Sequence[str],
    nodes: str | None,
    over: Sequence[str],
    keep: Sequence[str],
    margin: float,
    budget: float | None,
    any_library: bool,
    write: Path | None,
    csv: Path | None,
    on: str | None,
    fresh: bool,
) -> None:
    """Find the best parallel layout for a plan.

    Searches the parallelism degrees, pipeline schedule, layers per stage, micro-batch
    size, activation checkpointing and ZeRO sharding. The model, global batch and
    hardware stay the same. The plan needs no valid layout to start from.
    """
    check_outputs([plan], csv)
    check_outputs([], csv, write)  # --write may update the plan itself
    counts = None if nodes is None else _numbers(nodes)
    values = ranges(over, together=True)
    from rehearsal.simulator.analyses.search import search as searched
    from rehearsal.simulator.analyses.search import search_machines
    from rehearsal.simulator.analyses.search.job import Job
    from rehearsal.simulator.planning.text.overrides import parse_override
    from rehearsal.simulator.planning.text.reading import TRAINING, read_mapping

    overrides = [parse_override(change) for change in changes]
    text, content = read_mapping(plan)
    if content.keys() & set(TRAINING.foreign):
        load_training(plan, changes, "search")  # refuses other kinds of plan
    loaded = Job.from_text(text, content, plan, overrides, keep)
    options: dict[str, Any] = {"nodes": counts, "keep": keep, "margin": margin}
    options |= {"on": on, "fresh": fresh, "within": _limits(within)}
    options |= {"budget": budget, "any_library": any_library}
    settings = {each.key: each.value for each in overrides}
    found: Search | Machines
    if values:
        found = search_machines(loaded, values, objective, **options)
        settings |= found.best_settings
    else:
        found = searched(loaded, objective, **options)
    if as_json:
        print_json(found.to_json())
    else:
        print_result(found.text())
    is_whole = not found.is_interrupted
    if csv:
        with writing(csv, is_whole=is_whole) as file:
            file.write_text(found.to_csv(), encoding="utf-8")
    if write and found.best:
        from rehearsal.simulator.analyses.search.plan_text import with_layout

        written = with_layout(text, found.best, settings, Path(plan), write)
        with writing(write, is_whole=is_whole) as file:
            file.write_text(written, encoding="utf-8", newline="")
    if found.is_interrupted:
        raise KeyboardInterrupt
    if not found.best:
        raise Infeasible("no layout of this plan fits")


def _limits(texts: Sequence[str]) -> dict[str, str]:
    """Limits on the whole run, by name."""
    for text in texts:
        if "=" not in text:
            raise click.UsageError(f"--within {text}: expected NAME=VALUE, such as days=30")
    return dict(text.split("=", 1) for text in texts)


def _numbers(text: str) -> list[int]:
    """The node counts in `4,8,16` or `4..16`."""
    parts = [numbers(part) for part in text.split(",")]
    found = [number for part in parts for number in part or ()]
    if not all(parts) or not all(found):
        fault = Fault("", "expects node counts", "write 4,8,16", given=f"--nodes {text}")
        raise PlanError([fault], "the command line")
    return found
