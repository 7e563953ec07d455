"""`simulate search`: the best way to split a plan."""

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
    help="The fastest step, most samples a second and device, fewest devices, or the"
    " run of fewest days, least money or energy.",
)
@click.option(
    "--within",
    metavar="NAME=VALUE",
    multiple=True,
    help="What the whole run may take: days=30, money=250000 or energy='500 MWh'.",
)
@click.option(
    "--nodes",
    metavar="N1,N2,...",
    help=f"Numbers of nodes to try; {GRAMMAR}.",
)
@click.option(
    "--over",
    metavar="KEY=V1,V2,...",
    multiple=True,
    help="Search on each of these machines, as in cluster.network.link=A,B; keys joined"
    " by + change together.",
)
@click.option(
    "--keep",
    metavar="KEY",
    multiple=True,
    help="A key that stays as the plan has it, such as parallelism.zero.",
)
@click.option(
    "--margin",
    type=float,
    default=0.05,
    show_default=True,
    help="Part of a device's memory that stays free.",
)
@click.option("--write", type=FILE, help="Write the best plan.")
@click.option("--csv", type=FILE, help="Write the table as CSV.")
@on_option
@fresh_option
def search(  # noqa: PLR0913, PLR0917 - one parameter an option
    plan: str,
    changes: Sequence[str],
    as_json: bool,
    objective: Objective,
    within: Sequence[str],
    nodes: str | None,
    over: Sequence[str],
    keep: Sequence[str],
    margin: float,
    write: Path | None,
    csv: Path | None,
    on: str | None,
    fresh: bool,
) -> None:
    """Find the best way to split a plan over its devices.

    Compares degrees, schedules, micro-batches, recomputation and ZeRO stages; model,
    batch and hardware stay. Takes up to a minute or so.
    """
    check_outputs([plan], csv)
    check_outputs([], csv, write)  # --write may update the plan itself
    loaded = load_training(plan, changes, "search")
    counts = None if nodes is None else _numbers(nodes)
    values = ranges(over, together=True)
    from rehearsal.simulator.analyses.search import search as searched
    from rehearsal.simulator.analyses.search import search_machines

    options: dict[str, Any] = {"nodes": counts, "keep": keep, "margin": margin}
    options |= {"on": on, "fresh": fresh, "within": _limits(within)}
    found: Search | Machines
    if values:
        found = search_machines(loaded, values, objective, **options)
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
        with writing(write, is_whole=is_whole) as file:
            file.write_text(found.best.dump(), encoding="utf-8")
    if found.is_interrupted:
        raise KeyboardInterrupt
    if not found.best:
        raise Infeasible("no split of this plan fits")


def _limits(texts: Sequence[str]) -> dict[str, str]:
    """Limits of the whole run, by their names."""
    for text in texts:
        if "=" not in text:
            raise click.UsageError(f"--within {text}: write such as days=30")
    return dict(text.split("=", 1) for text in texts)


def _numbers(text: str) -> list[int]:
    """Numbers of nodes in `4,8,16` or `4..16`."""
    parts = [numbers(part) for part in text.split(",")]
    found = [number for part in parts for number in part or ()]
    if not all(parts) or not all(found):
        fault = Fault(
            "", "takes numbers of nodes", "write 4,8,16", given=f"--nodes {text}"
        )
        raise PlanError([fault], "the command line")
    return found
