"""`simulate import FILE`: a plan from the file of a training library."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

from collections.abc import Sequence

import click

from rehearsal.simulator.cli.options import debug_option
from rehearsal.simulator.cli.plans_and_results import print_result


@click.command("import")
@click.argument("file")
@click.argument("arguments", nargs=-1, metavar="[ARGUMENTS]...")
@click.option(
    "--set",
    "changes",
    metavar="KEY=VALUE",
    multiple=True,
    help="A key of the plan that the file does not say, as in cluster.nodes=4.",
)
@debug_option
def import_(file: str, arguments: Sequence[str], changes: Sequence[str]) -> None:
    """Print a plan that costs what the file of another library would.

    FILE is a shell script that starts Megatron-LM, a DeepSpeed JSON, or a TOML of
    torchtitan. Nothing in it is executed; ARGUMENTS are those that the script would be
    started with. Comments in the plan say what was assumed.
    """
    from rehearsal.simulator.errors import PlanError
    from rehearsal.simulator.interop.importing import import_plan

    found = import_plan(file, changes, arguments)
    print_result(found.text.removesuffix("\n"))
    if found.faults:
        raise PlanError(found.faults, f"the plan from {file}")
