"""Fit link constants to measured collective times.

    python -m rehearsal.calibration.fitting.links deepbench-plx8

A config in `calibration/fits/links` is a calibration profile that holds initial guesses. Its
`[bounds]` table gives each constant to fit either (low, high) or the name of another constant to
copy. The fit is least squares on log(predicted / measured), over the measurements that have `fit =
true` and use this profile.
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any

import click
import numpy as np
from scipy.optimize import least_squares

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.nccl_tests.protocol_fitting import base_profile_name
from rehearsal.calibration.score_files.parser import read_score_file
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import PROFILES_DIR, load_builtin_profile, parse_profile
from rehearsal.topologies.profile_schema import LINK_UNITS, OPTIONAL_LINK_UNITS
from rehearsal.topologies.units import format_quantity, parse_quantity

LINK_FITS_DIR = Path(__file__).parents[1] / "fits" / "links"
_SCORE_DIRS = ("published", "measured")
_LOSS_SCALE = 0.02  # default; larger residuals count linearly
_SIGNIFICANT_DIGITS = 4  # in the written profile
_FULL_DIGITS = 15  # during the fit
_LINK_CONSTANT_UNITS = {**LINK_UNITS, **OPTIONAL_LINK_UNITS}


@dataclass(frozen=True, slots=True, eq=False)
class LinkFitProblem:
    """The inputs for fitting link constants: a config and measured collective times [s]."""

    profile_name: str
    config: Mapping[str, Any]
    plans: tuple[CollectivePlan, ...]
    measured_times: FloatArray

    @property
    def bounds(self) -> dict[str, tuple[float, float]]:
        """The bounds of each free constant, in SI units."""
        return {
            name: (_parse_value(name, bound[0]), _parse_value(name, bound[1]))
            for name, bound in self.config["bounds"].items()
            if not isinstance(bound, str)
        }

    def fill_template(self, values: Sequence[float], digits: int = _FULL_DIGITS) -> dict[str, Any]:
        """Return a copy of the config with `values` for the free constants."""
        filled_config = deepcopy(dict(self.config))
        value_by_name = dict(zip(self.bounds, values, strict=True))
        for name, bound in self.config["bounds"].items():
            value = value_by_name[bound if isinstance(bound, str) else name]
            *path, constant = name.split(".")
            section = reduce(getitem, path, filled_config)
            section[constant] = format_quantity(value, _LINK_CONSTANT_UNITS[constant], digits)
        return filled_config

    def build_profile(self, values: Sequence[float]) -> Profile:
        """Build a calibration profile with `values` for the free link constants."""
        return parse_profile(self.profile_name, self.fill_template(values))

    def predict_times(self, values: Sequence[float]) -> FloatArray:
        """Predict the time of every collective [s]."""
        profile = self.build_profile(values)
        return np.array([predict_collective(plan, profile).time_s for plan in self.plans])


def load_link_problem(name: str) -> LinkFitProblem:
    """Load the fit described by `calibration/fits/links/NAME.toml`."""
    config = tomllib.loads((LINK_FITS_DIR / f"{name}.toml").read_text("utf-8"))
    plans, measured = [], []
    for score_file_name in config["on"].split(", "):
        score_file = read_score_file(_find_score_file(score_file_name))
        for row in score_file.rows:
            plan = build_row_plan(score_file, row)
            if row.is_fit and isinstance(plan, CollectivePlan) and base_profile_name(plan) == name:
                plans.append(plan)
                measured.append(row.measured["collective_time_s"])
    return LinkFitProblem(name, config, tuple(plans), np.array(measured))


def _find_score_file(name: str) -> Path:
    """Return the path of a published or locally measured score file."""
    paths = [Path(__file__).parents[1] / folder / f"{name}.toml" for folder in _SCORE_DIRS]
    return next((path for path in paths if path.is_file()), paths[0])


def fit_links(problem: LinkFitProblem) -> list[float]:
    """Return the best-fitting values of the free constants."""
    low, high = np.log(list(problem.bounds.values())).T
    initial = [
        _parse_value(name, str(reduce(getitem, name.split("."), problem.config)))
        for name in problem.bounds
    ]

    def residuals(log_values: FloatArray) -> FloatArray:
        return np.log(problem.predict_times(np.exp(log_values).tolist()) / problem.measured_times)

    solution = least_squares(
        residuals,
        np.clip(np.log(initial), low, high),
        bounds=(low, high),
        loss="soft_l1",
        f_scale=problem.config.get("loss_scale", _LOSS_SCALE),
    )
    return [float(value) for value in np.exp(solution.x)]


def format_profile(problem: LinkFitProblem, values: Sequence[float]) -> str:
    """Format the fitted profile as TOML."""
    filled_config = problem.fill_template(values, _SIGNIFICANT_DIGITS)
    errors = np.abs(problem.predict_times(values) / problem.measured_times - 1)
    heading = (
        f"Written by `python -m rehearsal.calibration.fitting.links {problem.profile_name}`;",
        f"parameter bounds are in calibration/fits/links/{problem.profile_name}.toml.",
    )
    profile_sections = {
        k: v for k, v in filled_config.items() if k not in {"on", "loss_scale", "bounds"}
    }
    fit_info = {
        "rows": len(problem.plans),
        "on": filled_config["on"],
        "fitted": list(problem.bounds),
        "loss_scale": filled_config.get("loss_scale", _LOSS_SCALE),
        "median_error": round(float(np.median(errors)), _SIGNIFICANT_DIGITS),
    }
    return to_toml({**profile_sections, "fit": fit_info}, heading)


def _parse_value(name: str, text: str) -> float:
    return parse_quantity(text, _LINK_CONSTANT_UNITS[name.rsplit(".", maxsplit=1)[-1]])


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit_command, arguments)


_FIT_NAMES = sorted(path.stem for path in LINK_FITS_DIR.glob("*.toml"))


@click.command("fitting.links", epilog="\b\nNAME:\n  " + "\n  ".join(_FIT_NAMES))
@click.argument("names", metavar="NAME...", nargs=-1, required=True, type=click.Choice(_FIT_NAMES))
def _fit_command(names: Sequence[str]) -> None:
    """Fit the link models NAME, and write their profiles."""
    for name in names:
        problem = load_link_problem(name)
        text = format_profile(problem, fit_links(problem))
        write_text(PROFILES_DIR / f"{name}.toml", text)
        load_builtin_profile.cache_clear()
        sys.stdout.write(text)


if __name__ == "__main__":
    sys.exit(main())
