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
    help="Set a plan key that the file does not specify, e.g. cluster.nodes=4."
    " Repeatable.",
)
@debug_option
def import_(file: str, arguments: Sequence[str], changes: Sequence[str]) -> None:
    """Convert a Megatron-LM, DeepSpeed or torchtitan config to a plan.

    FILE is a Megatron-LM launch script, a DeepSpeed JSON config or a torchtitan TOML
    config. It is parsed, never executed. ARGUMENTS are the script's positional
    arguments. The plan is printed to stdout, with comments on every assumption and
    ignored setting.
    """
    from rehearsal.simulator.errors import PlanError
    from rehearsal.simulator.interop.importing import import_plan

    found = import_plan(file, changes, arguments)
    print_result(found.text.removesuffix("\n"))
    if found.faults:
        raise PlanError(found.faults, f"the plan from {file}")
