"""Regenerate the host time of library calls in `simulator/profiles/slowdowns/library_calls.toml`.

    python -m tools.host_time --measure

needs no GPU and takes about ten CPU minutes. It needs transformers, PEFT, a C++ compiler and the
libraries of `tests/simulator/interop/exporting/libraries.txt`. Without `--measure`, the stored
times are fitted.

Use an idle machine: other load slows the wrappers more than the plain block. A run measures the
ZeRO-3 of the installed DeepSpeed, so repeat it under release 0.18 with `--only zero3`.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial

import click

from rehearsal.calibration.command_runner import run_program
from tools.host_time.configurations import (
    FITTED,
    HELD_OUT,
    STACKS,
    ZERO_3_LIBRARIES,
)
from tools.host_time.files import (
    find_library_versions,
    read_block_times,
    write_block_times,
    write_call_costs,
)
from tools.host_time.fit import (
    compute_errors,
    fit_call_costs,
    scale_to_gpu_host,
)

_BLOCKS = (*FITTED, *HELD_OUT)
_NAMES = (*_BLOCKS, *(stack.name for stack in STACKS))


@click.command("tools.host_time")
@click.option("--measure", is_flag=True, help="Time the libraries on this CPU first.")
@click.option(
    "--only", default="", metavar="TEXT", help="Time only blocks with this in their name."
)
@click.option("--rounds", type=click.IntRange(min=5), default=30, help="Timed steps per model.")
@click.option("--dry-run", is_flag=True, help="Print the errors and write nothing.")
def _host_time_command(measure: bool, only: str, rounds: int, dry_run: bool) -> None:
    """Fit the host time of library calls, and print the error of each measured block."""
    measured = {name: times for name, times in read_block_times().items() if name in _NAMES}
    if measure:
        versions = find_library_versions()
        from tools.host_time import timing, tiny_models  # noqa: PLC0415 - torch

        absent = {
            variant for variant, library in ZERO_3_LIBRARIES.items() if library not in versions
        }
        selected = [name for name in _BLOCKS if only in name and absent.isdisjoint(name.split())]
        for stack in (stack for stack in STACKS if only in stack.name):
            build = partial(tiny_models.build_stack, stack)
            measured[stack.name] = timing.measure_fsdp(build, stack.sharding, rounds)
        for name, times, unit in timing.measure_blocks(selected, rounds):
            click.echo(f"{name}: {times} x {1e3 * unit:.2f} ms", err=True)
            measured[name] = times
        if not dry_run:
            write_block_times(measured, versions)
    if missing := [name for name in _NAMES if name not in measured]:
        raise click.UsageError(f"these blocks still need --measure: {', '.join(missing)}")
    costs = fit_call_costs(measured)
    if not dry_run:
        write_call_costs(costs)
    for title, names in (("fitted", FITTED), ("held out", HELD_OUT)):
        click.echo(f"{title:62}{'ms':>6}{'training':>10}{'forward':>10}{'no_grad':>10}")
        for name in names:
            errors = "".join(f"{error:+10.0%}" for error in compute_errors(name, measured, costs))
            click.echo(f"  {name:60}{1e3 * scale_to_gpu_host(measured[name])[0]:6.1f}{errors}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_host_time_command, arguments)


if __name__ == "__main__":
    sys.exit(main())
