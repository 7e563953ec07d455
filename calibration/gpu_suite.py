"""One command for a GPU node: calibrate it, validate plans, and score the predictions.

    python -m rehearsal.calibration.gpu_suite FOLDER [PLAN.toml...] [--budget 1200]

writes into FOLDER:

    gpu.toml        a profile: kernels by shape and format, NCCL's link constants
    scores.toml     a score file: each plan that ran, with its measured time and memory
    results.toml    conditions; each plan's ledger check; single-GPU steps (eager, CUDA
                    graph, compiled) of ten models; copies; fp8 GEMMs; what failed

Each part has a share of the budget. The files are rewritten after every part and every
plan, and a part that fails is recorded and does not stop the others. `--device cpu
--grid toy` runs all of it, as far as a CPU can, at the smallest size.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from rehearsal.calibration.devices import device_of
from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.calibration.machine.copies import copies, narrow_products
from rehearsal.calibration.machine.shapes import GRIDS
from rehearsal.calibration.machine.split_runs import built_in_plans, outcome_of, shares_gpus
from rehearsal.calibration.machine.studied_networks import STUDIES
from rehearsal.calibration.machine.sweep import to_stderr
from rehearsal.calibration.machine.table_of_steps import steps_table, summaries
from rehearsal.calibration.measuring_conditions import conditions, quieten
from rehearsal.calibration.program import keep_backup, run_program
from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.processes.launch import launch_of
from rehearsal.calibration.torch_engine.task import Device
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.dumping import to_toml
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies.units import Seconds

PROFILE, SCORES, RESULTS = "gpu.toml", "scores.toml", "results.toml"
_SHARES = {"profile": 0.35, "splits": 0.4, "steps": 0.25}
_TOY_SPLITS = 2

Plans = Sequence[tuple[str, Plan]]


class _Suite:
    """The results so far, which are on disk after every piece of work."""

    def __init__(self, folder: Path, device: Device) -> None:
        self._folder, self._device = folder, device
        self._begin = time.monotonic()
        self._scores: list[dict[str, Any]] = []
        self.results: dict[str, Any] = {
            "conditions": conditions(device),
            "skipped": [],
            "failed": [],
        }

    def attempt(self, name: str, work: Callable[[], object]) -> None:
        """Do one piece of work. An error is recorded; only Ctrl-C ends the suite."""
        try:
            work()
            to_stderr(f"{name}: done after {time.monotonic() - self._begin:.0f} s")
        except Exception as error:  # noqa: BLE001 - a failure on a GPU is a result
            reason = str(error).strip().partition("\n")[0]
            self.results["failed"].append(f"{name}: {type(error).__name__}: {reason}")
            to_stderr(self.results["failed"][-1])
        finally:
            self.results["summary"] = summaries(self.results.get("steps", []))
            self.results["took"] = f"{time.monotonic() - self._begin:.0f} s"
            write_text(self._folder / RESULTS, to_toml(self.results))

    def validate(self, name: str, plan: Plan) -> None:
        """Run one plan, and add it to the results and the score file."""
        device_of(self._device).empty_cache()  # its ranks need this GPU's memory
        profile = self._folder / PROFILE
        known = profile if profile.exists() else None
        try:
            result, score = outcome_of(name, plan, self._device, known)
        except UnrunnableError as error:
            if not shares_gpus(plan, self._device):
                raise
            self.results["skipped"].append(f"{name}: too few GPUs: {error}")
            return
        self.results.setdefault("splits", []).append(result)
        if not result["is_ledger_predicted"] or not result["is_loss_finite"]:
            problem = "the ledger differs from the prediction, or a loss is not finite"
            self.results["failed"].append(f"{name}: {problem}")
        if score is None:
            return
        if not self._scores:
            keep_backup(self._folder / SCORES)
        self._scores.append(score)
        circumstances = self.results["conditions"]
        meta = {
            "title": f"Plans run on {device_of(self._device).name()}",
            "source": ", ".join(f"{k} {v}" for k, v in circumstances.items()),
            "quantity": "step_time_s",
        }
        shared = {"cluster": {"device": PROFILE}}
        tables = {"meta": meta, "plan": shared, "row": self._scores}
        write_text(self._folder / SCORES, to_toml(tables))


def run(
    folder: Path, device: Device, grid: str, budget: Seconds, plans: Plans = ()
) -> dict[str, Any]:
    """Run all parts, each for its share of the budget, and return the results.

    Args:
        folder: where files go.
        device: `cuda` or `cpu`.
        grid: sizes, a name of `shapes.GRIDS` and of `studied_networks.STUDIES`.
        budget: of all [s].
        plans: to validate, with their names, however long they take; else the built-in.
    """
    quieten()
    folder.mkdir(parents=True, exist_ok=True)
    keep_backup(folder / RESULTS)
    suite, profile = _Suite(folder, device), folder / PROFILE
    results, limit = suite.results, {name: s * budget for name, s in _SHARES.items()}
    measure = partial(calibrate, device=device, grid=grid, budget=limit["profile"])
    suite.attempt("profile", partial(measure, profile))

    is_toy, end = grid == "toy", time.monotonic() + limit["splits"]
    built_in = list(built_in_plans(device, is_toy=is_toy))
    for name, plan in plans or built_in[: _TOY_SPLITS if is_toy else None]:
        if plans or time.monotonic() < end:
            suite.attempt(name, partial(suite.validate, name, plan))
        else:
            results["skipped"].append(f"{name}: skipped, time budget used up")

    def timed_copies() -> None:
        results["copies"] = list(copies(device))
        results["copies"] += narrow_products(device)

    def timed_steps() -> None:
        end, results["steps"] = time.monotonic() + limit["steps"], []
        for row in steps_table(profile, device, grid, end, results["skipped"]):
            results["steps"].append(row)

    suite.attempt("copies", timed_copies)
    suite.attempt("steps", timed_steps)
    return results


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_suite, arguments)


@click.command("gpu_suite")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
@click.argument("plans", metavar="[PLAN.toml...]", nargs=-1)
@click.option(
    "--budget",
    type=click.FloatRange(min=1),
    default=1200.0,
    show_default=True,
    help="Approximate time limit in seconds.",
)
@click.option("--device", type=click.Choice(["cuda", "cpu"]), default="cuda")
@click.option(
    "--grid",
    type=click.Choice(sorted(GRIDS.keys() & STUDIES.keys())),
    default="gpu",
    help="Set of problem sizes to benchmark.",
)
def _suite(folder: Path, plans: Sequence[str], budget: Seconds, device: Device, grid: str) -> int:
    """Calibrate this node, validate plans on it, and write a profile and a score file.

    Without plans, every kind of parallelism is validated on a small model. Exits with
    code 1 if a part failed.
    """
    if not device_of(device).count():
        problem = "torch finds no NVIDIA GPU; use --device cpu --grid toy to run without one"
        raise click.UsageError(problem)
    if launch_of() is not None:
        raise click.UsageError("the suite starts its own ranks; run it as one process")
    loaded = [(path, Plan.load(path)) for path in dict.fromkeys(plans)]
    try:
        results = run(folder, device, grid, budget, loaded)
    except OSError as error:
        raise click.UsageError(f"{folder}: {error.strerror}") from None
    for row in results.get("splits", []):
        predicted = f", predicted {row['predicted']}" if "predicted" in row else ""
        click.echo(f"{row['split']}: {row['step']} on {row['backend']}{predicted}")
    for row in results["summary"]:
        click.echo(f"{row['of']}: median error {row['median_error']:.1%} of {row['rows']}")
    for line in results["failed"]:
        click.echo(f"FAILED {line}")
    click.echo(f"details and {len(results['skipped'])} skipped items: {folder / RESULTS}")
    return 1 if results["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
