"""Everything that one NVIDIA GPU can tell, in ten minutes.

    python -m rehearsal.calibration.gpu_suite FOLDER [--budget 600] [--device cuda]
        [--grid gpu]

writes into FOLDER, and rewrites after every part, so that an end at any time keeps what
is finished:

    gpu.toml        a profile: kernels by shape and format, link constants
    results.toml    conditions; whole steps (eager, compiled, graph) of ten networks
                    beside their predictions from that profile alone; peak memory
                    beside its prediction; copies; fp8 products; every split at 1 to 4
                    ranks on the one card

The parts come by value, and each has a share of the budget. `--device cpu --grid toy`
runs all of it, as far as a CPU can, in seconds: so the tests do.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click
import torch

from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.calibration.machine.copies import copies, narrow_products
from rehearsal.calibration.machine.split_runs import split_runs
from rehearsal.calibration.machine.sweep import to_stderr
from rehearsal.calibration.machine.table_of_steps import steps_table, summaries
from rehearsal.calibration.measuring_conditions import conditions, quieten
from rehearsal.calibration.program import keep_backup, run_program
from rehearsal.simulator.planning.text.dumping import to_toml
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies.units import Seconds

_SHARES = {"kernels": 0.45, "steps": 0.4, "copies": 0.05, "splits": 0.1}
"""Parts of the budget, in order of value."""

_TOY_SPLITS = 2  # of which a test sees that they run

_FORMATS = {"cuda": ("bf16", "fp32", "tf32", "fp16"), "cpu": ("fp32",)}


def run(folder: Path, device: str, grid: str, budget: Seconds) -> dict[str, Any]:
    """Run all parts, each for its share of the budget, and return the results.

    Args:
        folder: where files go.
        device: `cuda` or `cpu`.
        grid: sizes, a name of `shapes.GRIDS` and of `studied_networks.STUDIES`.
        budget: of all [s].
    """
    quieten()
    folder.mkdir(parents=True, exist_ok=True)
    profile, begin = folder / "gpu.toml", time.monotonic()
    keep_backup(folder / "results.toml")
    results: dict[str, Any] = {"conditions": conditions(device), "skipped": []}
    formats = _FORMATS[device]
    limit = _SHARES["kernels"] * budget
    calibrate(profile, device=device, formats=formats, grid=grid, budget=limit)

    def part(name: str, work: Callable[[Seconds], Any]) -> None:
        """Do one part, and keep what it finds; a failure is a finding."""
        end = time.monotonic() + _SHARES[name] * budget
        try:
            results[name] = work(end)
        except (RuntimeError, ImportError, OSError, ValueError) as error:
            reason = f"{name}: {type(error).__name__}: {error}"
            results["skipped"].append(reason.splitlines()[0])
        write_text(folder / "results.toml", to_toml(results))
        to_stderr(f"{name}: done after {time.monotonic() - begin:.0f} s")

    part(
        "steps", lambda end: steps_table(profile, device, grid, end, results["skipped"])
    )
    part("copies", lambda _: [*copies(device), *narrow_products(device)])
    most = _TOY_SPLITS if grid == "toy" else 100
    part("splits", lambda end: split_runs(device, end, most))
    results["summary"] = summaries(results.get("steps", []))
    results["took"] = f"{time.monotonic() - begin:.0f} s"
    write_text(folder / "results.toml", to_toml(results))
    return results


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_suite, arguments)


@click.command("gpu_suite")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
@click.option("--budget", type=float, default=600.0, help="Time limit in seconds.")
@click.option("--device", type=click.Choice(["cuda", "cpu"]), default="cuda")
@click.option("--grid", default="gpu", help="Set of problem sizes to benchmark.")
def _suite(folder: Path, budget: Seconds, device: str, grid: str) -> None:
    """Benchmark kernels, training steps, copies and parallel layouts on one GPU."""
    if device == "cuda" and not torch.cuda.is_available():
        problem = (
            "torch finds no NVIDIA GPU; use --device cpu --grid toy to run without one"
        )
        raise click.UsageError(problem)
    for row in run(folder, device, grid, budget)["summary"]:
        click.echo(row)


if __name__ == "__main__":
    sys.exit(main())
