"""Fit the software parameters of RL on published runs, and score each source without itself.

    python -m tools.fitting.rl_software [SCORE_FILE...]

takes about a CPU minute. It prints the values for `simulator/profiles/slowdowns/software.toml`, and
the errors of each phase when a row's source is left out of the fit. A source is one score file.

Times are nearly linear in these parameters, so the fit uses one slope for each. The printed errors
are those of full predictions. The loss is robust, and each parameter has a log-normal prior.
"""

# ruff: noqa: T201 - command output

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np

from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.predictions import predict_training
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.profiles.slowdowns import ParameterValues, slowdown_parameters
from tools.data_folders import RL_RUNS_DIR

STEP = "step_time_s"

_FACTOR_SPREAD = 0.2  # log standard deviation of the prior of a factor
_TIME_SPREAD = 0.7  # that of a parameter in seconds
_ERROR_SCALE = 0.15  # of the Cauchy loss on log errors
_SLOPE_STEP = 0.2
_NUM_ITERATIONS = 100


class RlRun(NamedTuple):
    """A published RL run, with its measured times by quantity."""

    source: str
    id: str
    plan: Plan
    measured: Mapping[str, float]


class _Observation(NamedTuple):
    """A measured time, and its prediction as a linear function of the parameters."""

    source: str
    measured: float
    intercept: float
    slopes: list[float]


def read_rl_runs(paths: Sequence[str | Path] = (RL_RUNS_DIR,)) -> list[RlRun]:
    """Read the rows of score files whose plans have a `[rollout]`."""
    return [
        RlRun(Path(file.path).stem, row.id, plan, row.measured)
        for file in read_score_files(paths)
        for row in file.rows
        if isinstance(plan := build_row_plan(file, row), Plan) and plan.rollout
    ]


def predict_steps(run: RlRun, values: ParameterValues | None = None) -> dict[str, float]:
    """Predict the quantities that a run measured, with some parameters overridden."""
    prediction = predict_training(run.plan, has_interval=False, values=values)
    return {name: prediction.quantity(name) for name in run.measured}


def _get_current_values() -> dict[str, float]:
    values = {name: p.value for name, p in slowdown_parameters().items() if p.needs == "rollout"}
    del values["software.rl_generation"]  # published runs leave the generators' kernels as modelled
    del values["software.rl_weight_sync"]  # its parts have their own parameters
    return values


def _linearize(run: RlRun) -> Iterator[_Observation]:
    values = _get_current_values()
    base = predict_steps(run, values)
    raised = [predict_steps(run, {**values, n: (1 + _SLOPE_STEP) * x}) for n, x in values.items()]
    for quantity, measured in run.measured.items():
        changes = [(times[quantity] - base[quantity]) / _SLOPE_STEP for times in raised]
        slopes = [change / value for change, value in zip(changes, values.values(), strict=True)]
        yield _Observation(run.source, measured, base[quantity] - sum(changes), slopes)


def _fit_values(observations: Sequence[_Observation]) -> dict[str, float]:
    """Minimize the Cauchy loss of the log errors by reweighted Gauss-Newton steps."""
    names = list(_get_current_values())
    parameters = [slowdown_parameters()[name] for name in names]
    log_prior = np.log([parameter.prior for parameter in parameters])
    precision = (
        np.array([_TIME_SPREAD if p.unit == "s" else _FACTOR_SPREAD for p in parameters]) ** -2
    )
    _, measured, intercepts, slopes = map(np.array, zip(*observations, strict=True))
    log_values = log_prior.copy()
    for _ in range(_NUM_ITERATIONS):
        terms = slopes * np.exp(log_values)
        predicted = intercepts + terms.sum(axis=1)
        errors = np.log(predicted / measured)
        jacobian = terms / predicted[:, None]
        weighted = jacobian.T * 2 / (_ERROR_SCALE**2 + errors**2)
        gradient = weighted @ errors + precision * (log_values - log_prior)
        log_values -= np.linalg.solve(weighted @ jacobian + np.diag(precision), gradient) / 2
    return dict(zip(names, np.exp(log_values).tolist(), strict=True))


def find_speedup_errors(runs: Sequence[RlRun], step_times: Sequence[float]) -> dict[str, float]:
    """Return the error of the speed-up of each run `X-async` over its colocated run `X`."""
    ratios = {
        (run.source, run.id): time / run.measured[STEP]
        for run, time in zip(runs, step_times, strict=True)
        if STEP in run.measured
    }
    return {
        name: ratio / ratios[source, f"{name}-async"] - 1
        for (source, name), ratio in ratios.items()
        if (source, f"{name}-async") in ratios
    }


def _print_errors(runs: Sequence[RlRun], predictions: Sequence[Mapping[str, float]]) -> None:
    errors: dict[str, list[float]] = defaultdict(list)
    for run, times in zip(runs, predictions, strict=True):
        row = {name.removesuffix("_time_s"): times[name] / run.measured[name] - 1 for name in times}
        print(f"{run.source} {run.id}:", ", ".join(f"{k} {error:+.0%}" for k, error in row.items()))
        for name, error in row.items():
            errors[name].append(error)
    step_times = [times.get(STEP, 0.0) for times in predictions]
    errors["speed-up"] = list(find_speedup_errors(runs, step_times).values())
    for name, values in errors.items():
        if values:
            spread_text = f"from {min(values):+.0%} to {max(values):+.0%}"
            print(
                f"{name}: {len(values)} rows, median {median(map(abs, values)):.1%}, {spread_text}"
            )


def main(paths: Sequence[str]) -> None:
    """Print the fit on all sources, and the errors of each source under the fit on the others."""
    runs = read_rl_runs(paths or [RL_RUNS_DIR])
    observations = list[_Observation]()
    with Progress("predicting", len(runs)) as progress:
        for num_done, run in enumerate(runs):
            progress.update(num_done, run.id)
            observations += _linearize(run)
    values_without = {
        source: _fit_values([o for o in observations if o.source != source] or observations)
        for source in dict.fromkeys(run.source for run in runs)
    }
    for name, value in _fit_values(observations).items():
        others = ", ".join(f"{values[name]:.3g}" for values in values_without.values())
        print(f"{name} = {value:.3g}   (without each source: {others})")
    _print_errors(runs, [predict_steps(run, values_without[run.source]) for run in runs])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("files", metavar="SCORE_FILE", nargs="*", help="default: the bundled runs")
    options = parser.parse_args()
    main(options.files)
