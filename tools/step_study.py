"""Compare measured training steps with predictions from measured kernels alone.

    python -m tools.step_study PROFILE.toml RESULTS.toml

times the steps of many small plans under the conditions of `simulate calibrate`. Each step is
predicted twice, with nothing fitted to step times: from PROFILE.toml, whose kernels came from other
models and sizes, and from the plan's own operators, each benchmarked just before.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import click

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.environment import describe_environment, reduce_timing_noise
from rehearsal.calibration.machine.kernel_sweep import KernelSweep, LogFn, log_to_stderr
from rehearsal.calibration.machine.single_device_plans import (
    build_single_device_plan,
    format_model_name,
)
from rehearsal.calibration.machine.step_benchmark import StepMeasurement, measure_step
from rehearsal.calibration.machine.timer import BenchmarkTimer
from rehearsal.calibration.machine.validation_models import STUDIES
from rehearsal.simulator.cli.options import OUTPUT_FILE
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.process.atomic_write import AutosavedFile
from rehearsal.units import Ratio, Seconds, format_quantity


class StepComparison(NamedTuple):
    """The measured step of one plan and its two predictions.

    Fields:
        general_time: Predicted from the kernels of other models [s].
        specific_time: Predicted from the plan's own operators [s].
    """

    model_name: str
    batch_size: int
    general_time: Seconds
    specific_time: Seconds
    step: StepMeasurement

    @property
    def errors(self) -> tuple[Ratio, Ratio]:
        """Relative errors of the predictions from other models' kernels and from this model's."""
        return self.general_time / self.step.time - 1, self.specific_time / self.step.time - 1


class StepStudy:
    """Measures step times and predicts them from kernels benchmarked just before."""

    def __init__(self, profile: Path, *, device: str = "cpu", log: LogFn = log_to_stderr) -> None:
        self.profile = profile
        self.device = device
        self.sweep = KernelSweep(timer=BenchmarkTimer(device), log=log)

    def compare_step(self, model: Mapping[str, Any], batch_size: int) -> StepComparison:
        """Measure a step; predict it from the saved profile and from freshly timed kernels."""
        plan = resolve_plan(build_single_device_plan(model, batch_size, self.profile))
        general_time = predict(plan).step_time_s
        self.sweep.measurements = []
        self.sweep.benchmark_model(model, batch_size)
        step = measure_step(plan, self.device, num_steps=5)
        kernels = {"fp32": self.sweep.build_kernel_table()}
        specific_profile = replace(plan.profile, kernels=kernels)
        specific_time = predict(plan, profile=specific_profile).step_time_s
        return StepComparison(
            format_model_name(model), batch_size, general_time, specific_time, step
        )


def build_results(
    rows: Sequence[StepComparison], profile: Path, elapsed: Seconds
) -> dict[str, Any]:
    """Return the step-time comparisons and their error summaries, ready to write as TOML."""
    return {
        "profile": profile.name,
        "conditions": describe_environment("cpu"),
        "took": format_quantity(elapsed, "s"),
        "general": summarize_errors(rows, 0),
        "own": summarize_errors(rows, 1),
        "rows": [
            {
                "model": comparison.model_name,
                "samples": comparison.batch_size,
                "general": format_quantity(comparison.general_time, "s", 4),
                "own": format_quantity(comparison.specific_time, "s", 4),
                "measured": format_quantity(comparison.step.time, "s", 4),
                "on_the_wall": format_quantity(comparison.step.wall_time, "s", 4),
                "spread": round(comparison.step.spread, 4),
                "general_error": round(comparison.errors[0], 4),
                "own_error": round(comparison.errors[1], 4),
            }
            for comparison in rows
        ],
    }


def summarize_errors(rows: Sequence[StepComparison], prediction_index: int) -> dict[str, Any]:
    """Summarize step-time errors of `general_time` (index 0) or `specific_time` (index 1)."""
    errors = [comparison.errors[prediction_index] for comparison in rows]
    worst = max(rows, key=lambda row: abs(row.errors[prediction_index]))
    return {
        "rows": len(rows),
        "median_error": round(statistics.median(map(abs, errors)), 4),
        "bias": round(statistics.median(errors), 4),
        "worst_error": round(worst.errors[prediction_index], 4),
        "worst": f"{worst.model_name}, {worst.batch_size} samples",
    }


def format_comparison(row: StepComparison) -> str:
    """Format the measured time, then both predictions and their errors."""
    general_error, specific_error = row.errors
    return (
        f"{row.model_name:42} {row.batch_size:5} {row.step.time * 1e3:9.2f} ms"
        f" {row.general_time * 1e3:9.2f} ms {general_error:+7.1%}"
        f" {row.specific_time * 1e3:9.2f} ms {specific_error:+7.1%}  spread {row.step.spread:.1%}"
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_study_command, arguments)


@click.command("tools.step_study")
@click.argument("profile", type=click.Path(path_type=Path))
@click.argument("out", type=OUTPUT_FILE)
@click.argument("name", type=click.Choice(sorted(STUDIES)), default="cpu")
def _study_command(profile: Path, out: Path, name: str) -> None:
    """Time full training steps, compare with PROFILE's predictions, and write OUT."""
    if out.exists() and profile.exists() and out.samefile(profile):
        raise click.UsageError(f"cannot write {out}: it is the input profile")
    reduce_timing_noise()
    start = time.monotonic()
    comparisons = []
    study = StepStudy(profile, log=lambda _: None)
    partial_file = AutosavedFile(out)
    cases = [
        (model, batch_size) for model, batch_sizes in STUDIES[name] for batch_size in batch_sizes
    ]
    summary = {}
    for model, batch_size in cases:
        comparisons.append(study.compare_step(model, batch_size))
        summary = build_results(comparisons, profile, time.monotonic() - start)
        partial_file.save_partial(to_toml(summary))
        click.echo(format_comparison(comparisons[-1]))
    partial_file.finish(to_toml(summary), is_complete=True)
    click.echo(f"general: {summary['general']}\nown: {summary['own']}")


if __name__ == "__main__":
    sys.exit(main())
