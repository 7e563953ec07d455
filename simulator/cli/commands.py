"""The `simulate` command group with all its subcommands."""

from __future__ import annotations

import os
from collections.abc import Sequence

import click

from rehearsal.simulator.cli.calibrate import calibrate
from rehearsal.simulator.cli.capture import capture
from rehearsal.simulator.cli.catalogue import check, list_, schema
from rehearsal.simulator.cli.compare import compare
from rehearsal.simulator.cli.default_command_group import DefaultCommandGroup
from rehearsal.simulator.cli.export import export
from rehearsal.simulator.cli.import_ import import_
from rehearsal.simulator.cli.init import init
from rehearsal.simulator.cli.learn import learn
from rehearsal.simulator.cli.predict import predict
from rehearsal.simulator.cli.run import run, validate
from rehearsal.simulator.cli.scale import scale
from rehearsal.simulator.cli.score import score
from rehearsal.simulator.cli.search import search
from rehearsal.simulator.version import VERSION

# BLAS threads only spin in these commands. Those that run PyTorch keep their threads.
_SINGLE_THREADED_COMMANDS = frozenset({"predict", "scale", "search", "compare", "learn"})
_COMMANDS_BY_TASK = {
    "Planning": [init, import_, capture, check, export],
    "Prediction": [predict, scale, search, compare, learn],
    "Measurement": [run, validate, calibrate, score],
    "Reference": [list_, schema],
}


@click.group(
    cls=DefaultCommandGroup,
    tasks=_COMMANDS_BY_TASK,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(VERSION, message="simulate %(version)s")
@click.pass_context
def cli(context: click.Context) -> None:
    """Predict the step time, memory and cost of a distributed training job.

    A plan is a TOML file that describes the model, the parallel layout and the cluster.
    `simulate PLAN.toml` predicts one plan; `simulate predict --help` lists its options.
    """
    from rehearsal.simulator.process.progress import Heartbeat  # noqa: PLC0415

    if context.invoked_subcommand in _SINGLE_THREADED_COMMANDS:
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # read when NumPy loads
    context.with_resource(Heartbeat(f"simulate {context.invoked_subcommand}"))


def run_command(args: Sequence[str]) -> int:
    """Run a command and return its exit code.

    Raises:
        KeyboardInterrupt: the command was interrupted.
    """
    try:
        exit_code = cli.main(args=args, prog_name="simulate", standalone_mode=False)
    except click.Abort:
        raise KeyboardInterrupt from None
    return exit_code if isinstance(exit_code, int) else 0
