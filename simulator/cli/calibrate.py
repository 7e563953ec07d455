"""`simulate calibrate`: what this machine does, measured and written as a profile."""

from __future__ import annotations

import math
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click

from rehearsal.simulator.cli.options import FILE, check_outputs, debug_option
from rehearsal.simulator.cli.plans_and_results import announced, say
from rehearsal.simulator.errors import MissingOptional


@click.command()
@click.option(
    "--device",
    type=click.Choice(["cpu", "cuda"]),
    default="cpu",
    show_default=True,
    help="What to measure: one thread of this machine, or its first GPU.",
)
@click.option(
    "--from-nccl-tests",
    "logs",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="FILE",
    help="Measure nothing, but fit links to a log of nccl-tests; may be repeated.",
)
@click.option(
    "--set",
    "changes",
    metavar="KEY=VALUE",
    multiple=True,
    help="Where such a log was written, as in cluster.network.link=infiniband-hdr.",
)
@click.option(
    "--out",
    type=FILE,
    show_default="machine.toml, or links.toml from a log",
    help="Profile to write; a plan names it in cluster.device, one of links in"
    " cluster.profile.",
)
@click.option(
    "--format",
    "formats",
    multiple=True,
    default=("fp32",),
    show_default=True,
    type=click.Choice(["fp32", "tf32", "fp16", "bf16"]),
    help="Number format to measure; may be repeated, most wanted first.",
)
@click.option(
    "--processes",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="So many measure at once, as ranks that compute on several cores do.",
)
@click.option("--quick", is_flag=True, help="Fewer sizes: a minute, not many.")
@click.option(
    "--budget",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help="Begin nothing more after so long; what is finished is written.",
)
@debug_option
def calibrate(
    out: Path | None,
    logs: Sequence[Path],
    changes: Sequence[str],
    quick: bool,
    budget: float | None,
    **options: Any,
) -> None:
    """Measure this machine's kernels and links, and write them as a profile.

    Progress goes to stderr. Ctrl-C keeps what is finished.
    """
    if logs:
        fit = import_module("rehearsal.calibration.nccl_tests.links").command
        out = out or Path("links.toml")
        check_outputs(logs, out)
        with announced(out):
            _keep_measured_kernels(out)
            fit(logs, out, changes)
        return
    if changes:
        raise click.UsageError("--set goes with --from-nccl-tests")
    out = out or Path("machine.toml")
    if find_spec("torch") is None:
        raise MissingOptional("torch, which computes,", "pip install torch")
    # By name: imports run one way, and calibration is the last.
    measure = import_module("rehearsal.calibration.machine.calibrate").calibrate
    limit = math.inf if budget is None else budget
    grid = "quick" if quick else None
    with announced(out):
        measure(out, grid=grid, budget=limit, **options)


def _keep_measured_kernels(out: Path) -> None:
    """Back up a measured profile, which a profile of links alone is to replace."""
    from rehearsal.simulator.process.writing import back_up  # noqa: PLC0415 - keeps --help fast

    if out.is_file() and b"[kernels." in out.read_bytes():
        back_up(out, say)
