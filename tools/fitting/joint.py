"""Fit the software and cluster parameters shared by all GPUs to published step times.

    python -m tools.fitting.joint

writes the values in `simulator/profiles/slowdowns`, `calibration/fits/cross-validation.json`, the
prediction intervals and the errors after calibration. It is deterministic and takes about five CPU
minutes.

The fit has log-normal priors and a Cauchy loss on the log error. Each source is weighted by the
square root of its number of tables, and each constant must stay within the range that measurements
of its component allow. A constant at its limit probably absorbs kernels that are not counted.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Sequence
from typing import Any

import click

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring import cross_validation_folds
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_at
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.profiles import slowdowns
from rehearsal.simulator.profiles.slowdowns import ParameterValues, slowdown_parameters
from rehearsal.units import Ratio
from tools.fitting import after_calibration
from tools.fitting.observed_step_times import Observation, sample_observations
from tools.fitting.surrogate import (
    KeptValues,
    LinearizedStep,
    Surrogate,
    fitted_parameter_names,
    linearize,
)

_LINEARIZATION_TOLERANCE: Ratio = 0.015  # error of the linearization against a full prediction
_MAX_REFINEMENT_PASSES = 4
_SLOW_HOST_FACTOR = 2.5  # on host times; puts most runs in the launch-bound regime


def linearize_observations(
    observations: Sequence[Observation], kept: KeptValues | None = None
) -> tuple[list[LinearizedStep], Ratio]:
    """Approximate each run's predicted step time by tangents in the fitted parameters.

    Tangents are added until the approximation matches a full prediction at the fitted values. Also
    return its largest relative error in the last pass.
    """
    priors = {name: slowdown_parameters()[name].prior for name in fitted_parameter_names()}
    # Without a tangent in the launch-bound regime, the fit could not discover it.
    slow_host_values = {
        name: prior * _SLOW_HOST_FACTOR if ".host_" in name else prior
        for name, prior in priors.items()
    }
    steps = []
    with Progress("linearising", len(observations)) as progress:
        for num_done, run in enumerate(observations):
            progress.update(num_done, run.table_name)
            tangents = [linearize(run.plan, priors)]
            step = LinearizedStep(run.table_name, run.source, run.measured_time(), tangents)
            _refine_tangents(step, run.plan, slow_host_values)
            steps.append(step)
    errors: list[Ratio] = []
    for _ in range(_MAX_REFINEMENT_PASSES):
        values_by_source = Surrogate(steps, kept).fit_folds()
        errors = []
        with Progress("checking", len(steps)) as progress:
            for step, run in zip(steps, observations, strict=True):
                progress.update(len(errors), run.table_name)
                errors.append(_refine_tangents(step, run.plan, values_by_source[run.source]))
        if max(errors) < 2 * _LINEARIZATION_TOLERANCE:
            break
    return steps, max(errors)


def _refine_tangents(step: LinearizedStep, plan: ResolvedPlan, values: ParameterValues) -> Ratio:
    """Return the linearization error at `values`, and add a tangent if it is large."""
    time = step_time_at(plan, values)
    error = abs(step.approximate_time(values) / time - 1)
    if error > _LINEARIZATION_TOLERANCE:
        # Step time is not convex in the parameters, so a distant tangent can overshoot.
        max_time = (1 + _LINEARIZATION_TOLERANCE) * time
        kept = [tangent for tangent in step.tangents if tangent.evaluate(values) < max_time]
        step.tangents[:] = [*kept, linearize(plan, values)]
    return error


def build_cross_validation_report(surrogate: Surrogate, max_error: Ratio) -> dict[str, Any]:
    """Return the mean held-out errors and each fold's parameter values, for saving as JSON."""

    def mean_error(*disabled: str) -> Ratio:
        return round(surrogate.mean_error(surrogate.held_out_errors(disabled)), 4)

    return {
        "format": cross_validation_folds.FORMAT_VERSION,
        "rows": len(surrogate.table_names),
        "tables": len(set(surrogate.table_names)),
        "worst_linearisation_error": round(max_error, 4),
        "mean_error": mean_error(),
        "mean_error_without": {name: mean_error(name) for name in surrogate.names},
        "folds": surrogate.fit_folds(),
    }


def replace_layer_values(text: str, layer: str, values: ParameterValues) -> str:
    """Replace the fitted values in a parameter file's TOML text, preserving the rest."""
    for name, value in values.items():
        table_header = re.escape(f"[parameters.{name.removeprefix(f'{layer}.')}]")
        pattern = re.compile(rf"({table_header}.*?^value = )\S+", re.DOTALL | re.MULTILINE)
        text = pattern.sub(rf"\g<1>{value!r}", text, count=1)
    return text


def write_results(surrogate: Surrogate, max_error: Ratio) -> None:
    """Write the fitted parameter values and the cross-validation report to their files."""
    values = surrogate.fit()
    for layer in slowdowns.SLOWDOWN_KINDS:
        path = slowdowns.SLOWDOWNS_DIR / f"{layer}.toml"
        write_text(path, replace_layer_values(path.read_text("utf-8"), layer, values))
    write_text(
        cross_validation_folds.FOLDS_FILE,
        json.dumps(build_cross_validation_report(surrogate, max_error), indent=1) + "\n",
    )


def load_kept_values(refitted: Sequence[str]) -> KeptValues:
    """Return the stored values of all other fitted parameters, overall and in each fold."""
    stored = {
        "": slowdowns.default_parameter_values(),
        **cross_validation_folds.load_held_out_values(),
    }
    names = [name for name in fitted_parameter_names() if name not in refitted]
    return {source: {name: values[name] for name in names} for source, values in stored.items()}


@click.command("tools.fitting.joint")
@click.option("--dry-run", is_flag=True, help="Print the values and write nothing.")
@click.option(
    "--only",
    multiple=True,
    type=click.Choice(fitted_parameter_names()),
    help="Refit this parameter and keep the others. Repeatable.",
)
def _fit_command(dry_run: bool, only: tuple[str, ...]) -> None:
    """Fit the software and site layers on all published step times."""
    kept = load_kept_values(only) if only else None
    with gc_disabled():
        observations = list(sample_observations(read_score_files([PUBLISHED_DIR])))
        rows, max_error = linearize_observations(observations, kept)
    surrogate = Surrogate(rows, kept)
    for name, value in surrogate.fit().items():
        click.echo(f"{name} = {value:g}")
    if not dry_run:
        write_results(surrogate, max_error)
        after_calibration.main()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit_command, arguments)


if __name__ == "__main__":
    sys.exit(main())
