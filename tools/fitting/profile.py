"""Fit a calibration profile's constants to published step times and write it as TOML.

    python -m tools.fitting.profile a100

The fit is least squares on log(predicted / measured) with the analytical engine, over the score
file rows that have `fit = true`. It optimizes the logs of the constants, which keeps them positive,
within the bounds in `calibration/fits`. Each file has the same total weight, and the soft_l1 loss
limits the influence of outliers.

The prediction interval comes from cross-validation on the same rows, with log step times linearized
at the full fit.

Limits: rows of one file resemble each other, so cross-validation underestimates the error on a new
cluster. Standard errors come from the linearized fit and are only indicative.
"""

from __future__ import annotations

import math
import sys
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.metadata import version
from itertools import compress
from pathlib import Path
from platform import python_version

import click
import numpy as np
from scipy.optimize import OptimizeResult, least_squares

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.conformal import central_interval
from rehearsal.simulator.cli.options import OUTPUT_FILE
from rehearsal.simulator.planning.text.toml_writer import TomlMatrix, to_toml
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.version import VERSION
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.profile_file import parse_profile
from rehearsal.topologies.units import Ratio, format_quantity
from tools.fitting.dataset import (
    FitDataset,
    RowMask,
    build_dataset,
    make_folds,
)
from tools.fitting.fit_config import (
    FitConfig,
    list_fit_configs,
    read_fit_config,
)
from tools.fitting.retiming import constant_unit, with_constants

PROGRAM = "python -m tools.fitting.profile"
_DIGITS = 4
_MIN_FILES_TO_ABBREVIATE = 3  # from this many tables on, `basis` gives only their count

_AT_BOUND_TOLERANCE = 0.002  # in log space

_FINITE_DIFF_STEP = 1e-4  # in log space, like the four constants below
_BOUND_MARGIN = 0.0002  # the solver must start strictly inside the bounds
_CONVERGENCE_TOLERANCE = 0.0005  # between rounds
_SOLVER_TOLERANCE = 1e-8  # within a round
_TRUST_RADIUS = 0.5  # of the linearization
_MAX_ROUNDS = 13


@dataclass(frozen=True, slots=True, eq=False)
class LogLinearModel:
    """Log step times as a linear function of the log constants.

    Fields:
        log_values: The point of linearization.
        slopes: Derivatives of `log_times`, one column per constant.
    """

    log_values: FloatArray
    log_times: FloatArray
    slopes: FloatArray

    def step_times(self, points: FloatArray, mask: RowMask) -> FloatArray:
        """Return step times of the selected rows, one column per row of `points` [s]."""
        delta = self.slopes[mask] @ (points - self.log_values).T
        return np.asarray(np.exp(self.log_times[mask][:, np.newaxis] + delta))


def _list_neighbours(log_values: FloatArray) -> FloatArray:
    """Return the points of a finite difference, each with one constant raised."""
    return log_values + _FINITE_DIFF_STEP * np.eye(len(log_values))


def _linearize(config: FitConfig, rows: FitDataset, log_values: FloatArray) -> LogLinearModel:
    """Linearize the log step times at `log_values` by finite differences."""
    points = np.vstack([log_values, _list_neighbours(log_values)])
    names = [fitted.name for fitted in config.fitted]
    values = config.all_values(dict(zip(names, np.exp(points).T, strict=True)))
    profile = with_constants(config.initial_profile(), values)
    log_times = np.log(rows.step_times(profile, len(points), rows.all_rows))
    slopes = (log_times[:, 1:] - log_times[:, :1]) / _FINITE_DIFF_STEP
    return LogLinearModel(log_values, log_times[:, 0], slopes)


def _solve_linearized(
    config: FitConfig, rows: FitDataset, mask: RowMask, linear_model: LogLinearModel
) -> OptimizeResult:
    """Fit the constants to the runs in `mask`, predicting step times with `linear_model`."""
    weights = np.sqrt(rows.weights(mask)[mask])[:, np.newaxis]
    measured = rows.measured_times[mask][:, np.newaxis]

    def residuals(points: FloatArray) -> FloatArray:
        """Return each run's residual by point. Its square is the weighted soft_l1 loss.

        That is sign(u) √(w ρ(u)), where w is the run's weight, u = log(predicted / measured) /
        loss_scale and ρ(u) = 2 (√(1 + u²) - 1).
        """
        u = np.log(linear_model.step_times(points, mask) / measured) / config.loss_scale
        loss = 2 * (np.sqrt(1 + u**2) - 1)
        return np.asarray(weights * np.sign(u) * np.sqrt(loss))

    def jacobian(log_values: FloatArray) -> FloatArray:
        changes = residuals(_list_neighbours(log_values)) - residuals(log_values[np.newaxis])
        return changes / _FINITE_DIFF_STEP

    start = linear_model.log_values
    low, high = _log_bounds(config)
    return least_squares(
        lambda log_values: residuals(log_values[np.newaxis])[:, 0],
        start,
        jac=jacobian,
        bounds=(np.maximum(low, start - _TRUST_RADIUS), np.minimum(high, start + _TRUST_RADIUS)),
        method="trf",
        x_scale=1.0,
        xtol=_SOLVER_TOLERANCE,
        ftol=_SOLVER_TOLERANCE,
    )


def _log_bounds(config: FitConfig) -> FloatArray:
    """Return the logs of the lower and of the upper bounds of the fitted constants, as two rows."""
    return np.array([(math.log(c.low), math.log(c.high)) for c in config.fitted]).T


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ProfileFit:
    """The result of a profile fit.

    Fields:
        standard_errors: Of the log values; None for a constant at a bound.
        covariance: Of the log values that have a standard error.
        errors: predicted / measured - 1 for each row.
        held_out_errors: measured / predicted - 1 for each row, when held out.
        cost: Half the sum of the squared weighted residuals.
        num_evaluations: How often all runs were predicted.
    """

    config: FitConfig
    values: dict[str, float]
    standard_errors: dict[str, Ratio | None]
    covariance: FloatArray
    at_bound: tuple[str, ...]
    errors: FloatArray
    held_out_errors: FloatArray
    rows: FitDataset
    cost: float
    num_evaluations: int

    def interval(self) -> tuple[float, float]:
        """Return the 90 % interval of the held-out errors, weighting files equally."""
        file_indices = self.rows.file_indices
        return central_interval(
            self.held_out_errors[file_indices == file_index]
            for file_index in np.unique(file_indices)
        )


def fit(config: FitConfig, rows: FitDataset) -> ProfileFit:
    """Fit the constants to the measured step times and cross-validate them.

    Log step times are almost linear in the log constants. Each round therefore solves a linearized
    problem within a trust region, until the constants converge.
    """
    low, high = _log_bounds(config)
    log_values = np.log([fitted.initial for fitted in config.fitted])
    log_values = log_values.clip(low + _BOUND_MARGIN, high - _BOUND_MARGIN)
    num_rounds = 0
    while True:
        linear_model = _linearize(config, rows, log_values)
        optimum = _solve_linearized(config, rows, rows.all_rows, linear_model)
        log_values = optimum.x
        num_rounds = num_rounds + 1
        change = np.abs(log_values - linear_model.log_values).max()
        if change < _CONVERGENCE_TOLERANCE or num_rounds == _MAX_ROUNDS:
            break

    # Cross-validation reuses the last linearization, so it needs no further simulations.
    held_out_errors = np.empty(len(rows.ids))
    for fold in make_folds(rows, config.num_folds):
        fold_optimum = _solve_linearized(config, rows, ~fold, linear_model)
        times = linear_model.step_times(fold_optimum.x[np.newaxis], fold)
        held_out_errors[fold] = rows.measured_times[fold] / times[:, 0] - 1
    times = linear_model.step_times(log_values[np.newaxis], rows.all_rows)

    # A constant at one of its bounds gets no standard error.
    is_free = (log_values > low + _AT_BOUND_TOLERANCE) & (log_values < high - _AT_BOUND_TOLERANCE)
    covariance = _covariance(optimum.jac[:, is_free], optimum.cost)
    names = [fitted.name for fitted in config.fitted]
    deviations = np.sqrt(np.diag(covariance)).tolist()
    standard_errors = dict(zip(compress(names, is_free), deviations, strict=True))
    return ProfileFit(
        config=config,
        values=dict(zip(names, np.exp(log_values).tolist(), strict=True)),
        standard_errors={name: standard_errors.get(name) for name in names},
        covariance=covariance,
        at_bound=tuple(compress(names, ~is_free)),
        errors=times[:, 0] / rows.measured_times - 1,
        held_out_errors=held_out_errors,
        rows=rows,
        cost=float(optimum.cost),
        num_evaluations=num_rounds * (1 + len(names)),
    )


def _covariance(jacobian: FloatArray, cost: float) -> FloatArray:
    """Return the covariance of the log constants, given the Jacobian J of the residuals.

    It is s² (JᵀJ)⁻¹, with residual variance s² = 2 · cost / (rows - constants).
    """
    num_rows, num_constants = jacobian.shape
    variance = 2 * cost / max(1, num_rows - num_constants)
    # Pseudo-inverse, because constants that no row distinguishes make JᵀJ singular.
    return np.asarray(variance * np.linalg.pinv(jacobian.T @ jacobian))


def format_summary(profile_fit: ProfileFit) -> str:
    """Format the fitted constants and their errors for the terminal."""
    lines = []
    for file_index, path in enumerate(profile_fit.config.score_files):
        in_file = profile_fit.rows.file_indices == file_index
        errors = profile_fit.errors[in_file]
        # Convert measured / predicted - 1 to the convention of `errors`.
        held_out_errors = 1 / (1 + profile_fit.held_out_errors[in_file]) - 1
        lines.append(
            f"{path.name}: {in_file.sum()} rows, MAPE {_format_percent(np.abs(errors).mean())}"
            f", bias {_format_percent(errors.mean())}"
            f"; held out: MAPE {_format_percent(np.abs(held_out_errors).mean())}"
        )
    for name, value in profile_fit.values.items():
        error = profile_fit.standard_errors[name]
        spread = "at its bound" if error is None else f"+- {_format_percent(error)}"
        lines.append(f"{name} = {format_constant(name, value)} ({spread})")
    low, high = profile_fit.interval()
    lines.append(
        f"held-out interval, measured time relative to predicted: {_format_percent(low)} to "
        f"{_format_percent(high)}; loss {profile_fit.cost:.2f} after "
        f"{profile_fit.num_evaluations} evaluations"
    )
    return "\n".join(lines) + "\n"


def _format_percent(value: float) -> str:
    return f"{100 * value:.2f} %"


def format_constant(name: str, value: float) -> str:
    """Format a constant with its unit and four significant digits."""
    return format_quantity(value, constant_unit(name), _DIGITS)


def format_profile(profile_fit: ProfileFit, date: str) -> str:
    """Format the fitted profile as TOML. `date` is the ISO date of the fit."""
    config = profile_fit.config
    constants = {fixed.name: fixed.text for fixed in config.fixed}
    constants |= {name: format_constant(name, value) for name, value in profile_fit.values.items()}
    constants |= {name: constants[source] for name, source in config.tied.items()}
    num_rows = len(profile_fit.rows.ids)
    tables = [path.stem for path in config.score_files]
    is_listed = len(tables) < _MIN_FILES_TO_ABBREVIATE
    tables_text = " and ".join(tables) if is_listed else f"{len(tables)} tables"
    free_names = [name for name in profile_fit.values if name not in profile_fit.at_bound]
    fit_info = {
        "date": date,
        "rows": num_rows,
        "on": [
            f"{path.name}: {(profile_fit.rows.file_indices == file_index).sum()} rows"
            for file_index, path in enumerate(config.score_files)
        ],
        "loss": ("soft_l1 on log(predicted / measured), with equal total weight per file"),
        "loss_scale": config.loss_scale,
        "cost": round(profile_fit.cost, 3),
        "folds": config.num_folds,
        "held_out": [round(error, _DIGITS) for error in profile_fit.interval()],
        "at_bound": list(profile_fit.at_bound),
        "engine": "analytical",
        "versions": _format_versions(),
    }
    sections = {
        "title": config.title,
        "basis": f"{len(profile_fit.values)} constants fitted on {num_rows} rows of {tables_text}",
        "algorithms": config.algorithms,
        **config.to_profile_tables({name: constants[name] for name in config.names()}),
        "reasons": config.reasons(),
        "standard_errors_of_logs": {
            name: "at its bound" if error is None else round(error, _DIGITS)
            for name, error in profile_fit.standard_errors.items()
        },
        "covariance_of_logs": {
            "names": free_names,
            "rows": TomlMatrix(profile_fit.covariance.tolist(), ".3e"),
        },
        "fit": fit_info,
    }
    heading = (
        f"Written by `{PROGRAM} {config.profile_name}`;",
        f"parameter bounds are in calibration/fits/{config.profile_name}.toml.",
    )
    text = to_toml(sections, heading)
    parse_profile(config.profile_name, tomllib.loads(text))  # validates the output
    return text


def _format_versions() -> str:
    packages = ", ".join(f"{name} {version(name)}" for name in ("numpy", "scipy"))
    return f"rehearsal {VERSION}, {packages}, python {python_version()}"


@click.command("tools.fitting.profile", epilog=f"NAME: {', '.join(list_fit_configs())}")
@click.argument("name")
@click.option(
    "--output",
    type=OUTPUT_FILE,
    help="Output file. Default: NAME-fitted.toml in the current folder.",
)
@click.option("--dry-run", is_flag=True, help="Print the profile instead of writing it.")
def _fit_command(name: str, output: Path | None, dry_run: bool) -> None:
    """Fit a stand-alone profile's constants to published step times."""
    config = read_fit_config(name)
    rows = build_dataset(read_score_files(config.score_files), config.initial_profile())
    profile_fit = fit(config, rows)
    text = format_profile(profile_fit, datetime.now(tz=UTC).date().isoformat())
    sys.stderr.write(format_summary(profile_fit))
    if dry_run:
        sys.stdout.write(text)
        return
    path = output or Path(f"{config.profile_name}-fitted.toml")
    write_text(path, text)
    sys.stderr.write(f"wrote {path}\n")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit_command, arguments)


if __name__ == "__main__":
    sys.exit(main())
