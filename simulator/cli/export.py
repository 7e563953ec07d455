"""`simulate export PLAN`: the launch script or configuration file of a plan."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

from collections.abc import Sequence

import click

from rehearsal.simulator.cli.options import debug_option, set_option
from rehearsal.simulator.cli.plans_and_results import load_training, print_result


@click.command("export")
@click.argument("plan", metavar="PLAN.toml")
@click.option(
    "--to",
    metavar="LIBRARY",
    help="megatron-lm, torchtitan, deepspeed or accelerate. Default: training.library.",
)
@click.option(
    "--slurm",
    is_flag=True,
    help="Add an #SBATCH header and srun to a Megatron-LM or torchtitan script.",
)
@set_option
@debug_option
def export(plan: str, to: str | None, changes: Sequence[str], *, slurm: bool) -> None:
    """Convert a plan to a launch script or a config file.

    Prints a Megatron-LM script (also for Megatron-Bridge and NeMo plans), a torchtitan
    command, a DeepSpeed JSON config, or an accelerate YAML config with the Trainer's
    arguments. A setting that the library cannot express is an error.
    """
    from rehearsal.simulator.errors import PlanError
    from rehearsal.simulator.interop.exporting import export_plan
    from rehearsal.simulator.planning.text.files import read_text
    from rehearsal.simulator.planning.text.reading import located

    loaded = load_training(plan, changes, "export")
    try:
        text = export_plan(loaded, to, slurm=slurm)
    except PlanError as error:
        raise PlanError(located(error.faults, read_text(plan)), plan) from None
    print_result(text.removesuffix("\n"))
