"""Calibrate a GPU node, validate plans on it and score the predictions.

    python -m rehearsal.calibration.gpu_suite FOLDER [PLAN.toml...] [--budget 1200]

In FOLDER, `gpu.toml` gets the kernel times and NCCL link constants, and `scores.toml` the measured
step time and memory of each plan. `results.toml` gets everything else: the environment,
communication checks, single-GPU step, copy and FP8 benchmarks, and failures.

Each phase gets a fraction of the time budget. The files are rewritten after every phase and plan. A
failure is recorded and does not stop the suite. `--device cpu --grid toy` runs everything that a
CPU supports, at the smallest size.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from rehearsal.calibration.backend.private_api import describe_untested
from rehearsal.calibration.backend.processes.launch import detect_launch
from rehearsal.calibration.backend.training.training_task import DeviceName
from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.environment import describe_environment, reduce_timing_noise
from rehearsal.calibration.machine.benchmark_grids import GRIDS
from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.calibration.machine.copy_benchmarks import benchmark_copies, benchmark_fp8_gemms
from rehearsal.calibration.machine.kernel_sweep import log_to_stderr
from rehearsal.calibration.machine.plan_validation import built_in_plans, validate_plan
from rehearsal.calibration.machine.step_comparison import (
    iter_step_comparisons,
    summarize_comparisons,
)
from rehearsal.calibration.machine.validation_models import STUDIES
from rehearsal.calibration.mock_gpu import MOCK_NOTE
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.process.atomic_write import back_up, write_text
from rehearsal.units import Seconds

PROFILE_FILE = "gpu.toml"
SCORES_FILE = "scores.toml"
RESULTS_FILE = "results.toml"
_RESULTS_VERSION = 2  # files without a version count the CUDA context and cache in `predicted_peak`
_BUDGET_FRACTIONS = {"profile": 0.35, "splits": 0.4, "steps": 0.25}
_NUM_TOY_PLANS = 2

NamedPlans = Sequence[tuple[str, Plan]]


class _GpuSuite:
    """Runs the GPU benchmarks and plan validations, saving the results after each one."""

    def __init__(self, folder: Path, device: DeviceName) -> None:
        self._folder = folder
        self._device = device
        self._start_time = time.monotonic()
        self._scores: list[dict[str, Any]] = []
        self.results: dict[str, Any] = {
            "version": _RESULTS_VERSION,
            "conditions": describe_environment(device),
            "skipped": [],
            "failed": [],
        }

    def run_task(self, name: str, task: Callable[[], object]) -> None:
        """Run one task and record any error. Only Ctrl-C stops the suite."""
        try:
            task()
            log_to_stderr(f"{name}: done after {time.monotonic() - self._start_time:.0f} s")
        except Exception as error:  # noqa: BLE001 - a failure on a GPU is a result
            reason = str(error).strip().partition("\n")[0]
            self.results["failed"].append(f"{name}: {type(error).__name__}: {reason}")
            log_to_stderr(self.results["failed"][-1])
        finally:
            self.results["summary"] = summarize_comparisons(self.results.get("steps", []))
            self.results["took"] = f"{time.monotonic() - self._start_time:.0f} s"
            write_text(self._folder / RESULTS_FILE, to_toml(self.results))

    def validate(self, name: str, plan: Plan, *, is_built_in: bool) -> None:
        """Run one plan for real and save its measurements and its prediction error."""
        get_device(self._device).empty_cache()  # its ranks need this GPU's memory
        profile_path = self._folder / PROFILE_FILE
        existing_profile = profile_path if profile_path.exists() else None
        try:
            result, score = validate_plan(name, plan, self._device, existing_profile)
        except Infeasible as error:
            # The ranks of a built-in plan may not fit if they share a GPU.
            if not is_built_in:
                raise
            self.results["skipped"].append(f"{name}: too little memory: {error}")
            return
        self.results.setdefault("splits", []).append(result)
        if not result["is_ledger_predicted"] or not result["is_loss_finite"]:
            message = "the ledger differs from the prediction, or a loss is not finite"
            self.results["failed"].append(f"{name}: {message}")
        if result.get("is_loss_of_single_process") is False:
            self.results["failed"].append(f"{name}: the losses differ from a single process's")
        if score is None:
            return
        # Back up only before the first write; later ones replace this run's own file.
        if not self._scores:
            back_up(self._folder / SCORES_FILE)
        self._scores.append(score)
        environment = self.results["conditions"]
        score_metadata = {
            "title": f"Plans run on {get_device(self._device).name()}",
            "source": ", ".join(f"{k} {v}" for k, v in environment.items()),
            "quantity": "step_time_s",
        }
        base_plan = {"cluster": {"device": PROFILE_FILE}}
        score_file_sections = {"meta": score_metadata, "plan": base_plan, "row": self._scores}
        write_text(self._folder / SCORES_FILE, to_toml(score_file_sections))


def run_suite(
    folder: Path, device: DeviceName, grid: str, budget: Seconds, plans: NamedPlans = ()
) -> dict[str, Any]:
    """Calibrate the device, validate plans and run benchmarks within a time budget.

    Args:
        folder: Output directory.
        device: `cuda` or `cpu`.
        grid: Problem sizes, a key of both `GRIDS` and `STUDIES`.
        budget: Total time limit [s].
        plans: Named plans to validate, regardless of the budget. Defaults to the built-in plans.
    """
    reduce_timing_noise()
    folder.mkdir(parents=True, exist_ok=True)
    back_up(folder / RESULTS_FILE)
    suite = _GpuSuite(folder, device)
    profile_path = folder / PROFILE_FILE
    results = suite.results
    phase_budgets = {name: fraction * budget for name, fraction in _BUDGET_FRACTIONS.items()}
    run_calibration = partial(calibrate, device=device, grid=grid, budget=phase_budgets["profile"])
    suite.run_task("profile", partial(run_calibration, profile_path))

    is_toy = grid == "toy"
    deadline = time.monotonic() + phase_budgets["splits"]
    default_plans = list(built_in_plans(device, is_toy=is_toy))
    if is_toy:
        default_plans = default_plans[:_NUM_TOY_PLANS]
    # The user's plans always run; the built-in ones only while the budget lasts.
    for name, plan in plans or default_plans:
        if plans or time.monotonic() < deadline:
            suite.run_task(name, partial(suite.validate, name, plan, is_built_in=not plans))
        else:
            results["skipped"].append(f"{name}: skipped, time budget used up")

    def run_copy_benchmarks() -> None:
        results["copies"] = list(benchmark_copies(device))
        results["copies"] += benchmark_fp8_gemms(device)
        if get_device(device).is_mock():
            # Times on the mock GPU mean nothing, so only the list of benchmarks is kept.
            results["copies"] = [
                {key: row[key] for key in ("kind", "size")} for row in results["copies"]
            ]

    def run_step_benchmarks() -> None:
        deadline = time.monotonic() + phase_budgets["steps"]
        # Rows are appended one by one, so that a failure keeps the finished ones.
        results["steps"] = []
        for comparison in iter_step_comparisons(
            profile_path, device, grid, deadline, results["skipped"]
        ):
            results["steps"].append(comparison)

    suite.run_task("copies", run_copy_benchmarks)
    suite.run_task("steps", run_step_benchmarks)
    return results


def _format_layout_line(row: Mapping[str, Any]) -> str:
    """Format a plan's step time and memory peaks, each with its prediction if there is one."""
    quantities = (
        ("step", "step", "predicted"),
        ("allocated", "peak", "predicted_peak"),
        ("reserved", "reserved", "predicted_reserved"),
    )
    parts = [
        f"{label} {row[key]}" + (f" (predicted {row[predicted]})" if predicted in row else "")
        for label, key, predicted in quantities
        if key in row
    ]
    return f"{row['split']} on {row['backend']}: {', '.join(parts)}"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_suite_command, arguments)


@click.command("rehearsal.calibration.gpu_suite")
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
def _suite_command(
    folder: Path, plans: Sequence[str], budget: Seconds, device: DeviceName, grid: str
) -> int:
    """Calibrate this node, validate plans on it, and write a profile and a score file.

    Without plans, every kind of parallelism is validated on a small model. Exits with
    code 1 if a part failed.
    """
    if not get_device(device).device_count():
        message = "torch finds no NVIDIA GPU; use --device cpu --grid toy to run without one"
        raise click.UsageError(message)
    if detect_launch() is not None:
        raise click.UsageError("the suite starts its own ranks; run it as one process")
    named_plans = [(path, Plan.load(path)) for path in dict.fromkeys(plans)]
    try:
        results = run_suite(folder, device, grid, budget, named_plans)
    except OSError as error:
        raise click.UsageError(f"{folder}: {error.strerror}") from None

    # Print a summary; the results file has the details.
    for row in results.get("splits", []):
        click.echo(_format_layout_line(row))
    for row in results["summary"]:
        click.echo(f"{row['of']}: median error {row['median_error']:.1%} of {row['rows']}")
    if get_device(device).is_mock():
        click.echo(MOCK_NOTE)
    for line in results["failed"]:
        click.echo(f"FAILED {line}")
    # A release of torch outside the tested range may be the cause.
    if results["failed"] and (note := describe_untested("torch")):
        click.echo(note)
    click.echo(f"details and {len(results['skipped'])} skipped items: {folder / RESULTS_FILE}")
    return 1 if results["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
