"""`simulate export`: convert a plan to a launch script or config file."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Sequence

import click

from rehearsal.simulator.cli.command_io import load_training_plan, print_result
from rehearsal.simulator.cli.options import debug_option, set_option
from rehearsal.simulator.errors import PlanError


@click.command("export")
@click.argument("plan", metavar="PLAN.toml")
@click.option(
    "--to",
    metavar="LIBRARY",
    help="megatron-lm, torchtitan-0.4, transformers (a complete script), torchtitan (0.2.2),"
    " deepspeed, accelerate, trl or verl. Default: training.library, or verl for an RL plan.",
)
@click.option(
    "--slurm",
    is_flag=True,
    help="Add an #SBATCH header and srun to a script.",
)
@click.option(
    "--one-rank",
    is_flag=True,
    help="Print a script that measures one rank on one GPU, for `calibrate --from-run`.",
)
@click.option(
    "--module",
    metavar="FILE.py:FUNCTION",
    help="With --one-rank: measure this module. The plan's model.file must be its capture.",
)
@set_option
@debug_option
def export(  # noqa: PLR0913 - one per command-line option
    plan: str,
    to: str | None,
    module: str | None,
    changes: Sequence[str],
    *,
    slurm: bool,
    one_rank: bool,
) -> None:
    """Convert a plan to a launch script or a config file.

    Prints a Megatron-LM script (also for Megatron-Bridge and NeMo plans), a torchtitan
    command or recipe, a Transformers training script, a DeepSpeed JSON config, an
    accelerate YAML config, or a verl script for an RL plan. A setting that the library
    cannot express is an error.
    """
    from rehearsal.simulator.interop.exporting import export_plan
    from rehearsal.simulator.interop.exporting.one_rank import export_one_rank
    from rehearsal.simulator.planning.text.file_reader import read_text
    from rehearsal.simulator.planning.text.parser import locate_issues

    if module and not one_rank:
        raise click.UsageError("--module needs --one-rank")
    if slurm and one_rank:
        raise click.UsageError("--one-rank runs on one GPU; remove --slurm, and start it with srun")
    loaded_plan = load_training_plan(plan, changes, "export")
    try:
        if one_rank:
            text = export_one_rank(loaded_plan, to, module=module)
        else:
            text = export_plan(loaded_plan, to, slurm=slurm)
    except PlanError as error:
        raise PlanError(locate_issues(error.faults, read_text(plan)), plan) from None
    print_result(text.removesuffix("\n"))
