"""`simulate import`: convert a training library's script or config to a plan."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Sequence

import click

from rehearsal.simulator.cli.command_io import print_result, print_stderr
from rehearsal.simulator.cli.options import debug_option
from rehearsal.simulator.errors import PlanError


@click.command("import")
@click.argument("file")
@click.argument("arguments", nargs=-1, metavar="[ARGUMENTS]...")
@click.option(
    "--with",
    "others",
    metavar="FILE",
    multiple=True,
    help="Another file of the same job, such as its DeepSpeed config. Repeatable.",
)
@click.option(
    "--set",
    "changes",
    metavar="KEY=VALUE",
    multiple=True,
    help="Set a plan key that the file does not specify, e.g. cluster.nodes=4. Repeatable.",
)
@debug_option
def import_(
    file: str, arguments: Sequence[str], others: Sequence[str], changes: Sequence[str]
) -> None:
    """Convert a launch script, training config or log to a plan.

    FILE is a launch script; a log of Megatron-LM, Hugging Face Trainer, DeepSpeed,
    torchtitan or verl; a W&B config.yaml; or a config of DeepSpeed, torchtitan,
    accelerate, Axolotl, LLaMA-Factory, torchtune, TRL, verl or NeMo-RL. It is parsed,
    never executed. ARGUMENTS are the script's positional arguments, or more configs of
    the same job. The plan is printed to stdout. Guesses and ignored settings that may
    change the job are listed on stderr, and stay in the plan.
    """
    from rehearsal.simulator.interop.importing.importer import import_plan
    from rehearsal.simulator.output.findings.answer import Answer

    imported = import_plan(file, changes, arguments, others=others)
    print_result(imported.text.removesuffix("\n"))
    # The error below has the faults.
    if findings := [each for each in imported.findings if each.kind != "invalid"]:
        print_stderr(Answer(f"The plan from {file}", [], findings).text())
    if imported.faults:
        raise PlanError(imported.faults, f"the plan from {file}")
