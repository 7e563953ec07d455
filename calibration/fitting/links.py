"""Fitting what links give collectives to timings of collectives, others' or our own.

    python -m rehearsal.calibration.fitting.links deepbench-plx8

A file in `calibration/fits/links` is the profile that will be written, with first
guesses for numbers, and a table `[bounds]` of those that the fit may move: two bounds,
or the name of another constant to follow. Rows are those of one score file that are
marked as fitted on and name the profile. Least squares on log(predicted ÷ measured),
as in `rehearsal.calibration.fitting.profile`.
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import numpy as np
from numpy.typing import NDArray
from scipy.optimize import least_squares

from rehearsal.calibration.program import run_program
from rehearsal.calibration.score_files.files import read_score_file
from rehearsal.calibration.scoring.score import row_plan
from rehearsal.simulator.planning.text.dumping import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import PROFILES, named_profile, parse_profile
from rehearsal.topologies.profile_keys import LINK_OPTIONS, LINK_UNITS
from rehearsal.topologies.units import Seconds, format_quantity, parse_quantity

FOLDER = Path(__file__).parents[1] / "fits" / "links"
_SOURCES = ("published", "measured")
_LOSS_SCALE = 0.02  # unless the file says another: residuals beyond count linearly
_DIGITS = 4  # of a constant in a profile
_EXACT = 15  # of one on trial
_UNITS = {**LINK_UNITS, **LINK_OPTIONS}
Numbers = NDArray[np.float64]


@dataclass(frozen=True, slots=True, eq=False)
class LinkProblem:
    """A fit that is asked for.

    Fields:
        name: of the profile.
        table: the file, first guesses in it.
        plans, measured: rows [s].
    """

    name: str
    table: Mapping[str, Any]
    plans: tuple[CollectivePlan, ...]
    measured: Numbers

    @property
    def moved(self) -> dict[str, tuple[float, float]]:
        """Bounds by constant, in SI units."""
        return {
            name: (_number(name, given[0]), _number(name, given[1]))
            for name, given in self.table["bounds"].items()
            if not isinstance(given, str)
        }

    def first_values(self) -> list[float]:
        """Values of the constants that move, before the fit."""
        return [_number(name, _first(self.table, name)) for name in self.moved]

    def filled(self, values: Sequence[float], digits: int = _EXACT) -> dict[str, Any]:
        """Table with values for the constants that move."""
        table = deepcopy(dict(self.table))
        chosen = dict(zip(self.moved, values, strict=True))
        for name, given in self.table["bounds"].items():
            value = chosen[given if isinstance(given, str) else name]
            *path, constant = _path(name)
            inner = table
            for part in path:
                inner = inner[part]
            inner[constant] = format_quantity(value, _UNITS[constant], digits)
        return table

    def profile(self, values: Sequence[float]) -> Profile:
        """Profile with these values."""
        return parse_profile(self.name, self.filled(values))

    def times(self, values: Sequence[float]) -> Numbers:
        """Predicted times [s]."""
        profile = self.profile(values)
        return np.array([_time(plan, profile) for plan in self.plans])

    def residuals(self, logs: Numbers) -> Numbers:
        """Logs of predicted ÷ measured [1]."""
        return np.log(self.times(np.exp(logs).tolist()) / self.measured)


def read_problem(name: str) -> LinkProblem:
    """Fit that `calibration/fits/links/NAME.toml` asks for."""
    table = tomllib.loads((FOLDER / f"{name}.toml").read_text("utf-8"))
    plans, measured = [], []
    for source in table["on"].split(", "):
        file = read_score_file(_source(source))
        for row in file.rows:
            plan = row_plan(file, row)
            if row.is_fit and isinstance(plan, CollectivePlan) and _names(plan, name):
                plans.append(plan)
                measured.append(row.measured["collective_time_s"])
    return LinkProblem(name, table, tuple(plans), np.array(measured))


def _source(name: str) -> Path:
    """Score file of a name: others' measurements, or our own."""
    paths = [Path(__file__).parents[1] / folder / f"{name}.toml" for folder in _SOURCES]
    return next((path for path in paths if path.is_file()), paths[0])


def fit_links(problem: LinkProblem) -> list[float]:
    """Values of the constants that move, at which the rows fit best."""
    moved = problem.moved
    low, high = np.log(np.array(list(moved.values())).T)
    solution = least_squares(
        problem.residuals,
        np.clip(np.log(problem.first_values()), low, high),
        bounds=(low, high),
        loss="soft_l1",
        f_scale=problem.table.get("loss_scale", _LOSS_SCALE),
    )
    return [float(value) for value in np.exp(solution.x)]


def profile_text(problem: LinkProblem, values: Sequence[float]) -> str:
    """Profile as TOML text."""
    table = problem.filled(values, _DIGITS)
    errors = np.abs(problem.times(values) / problem.measured - 1)
    heading = (
        f"Written by `python -m rehearsal.calibration.fitting.links {problem.name}`;",
        f"parameter bounds are in calibration/fits/links/{problem.name}.toml.",
    )
    kept = {k: v for k, v in table.items() if k not in {"on", "loss_scale", "bounds"}}
    record = {
        "rows": len(problem.plans),
        "on": table["on"],
        "fitted": list(problem.moved),
        "loss_scale": table.get("loss_scale", _LOSS_SCALE),
        "median_error": round(float(np.median(errors)), _DIGITS),
    }
    return to_toml({**kept, "fit": record}, heading)


def _path(name: str) -> list[str]:
    """Keys of `links.LINK.CONSTANT` or `links.LINK.PROTOCOL.CONSTANT`."""
    return name.split(".")


def _first(table: Mapping[str, Any], name: str) -> str:
    value: Any = table
    for part in _path(name):
        value = value[part]
    return str(value)


def _number(name: str, text: str) -> float:
    return parse_quantity(text, _UNITS[_path(name)[-1]])


def _names(plan: CollectivePlan, profile: str) -> bool:
    of_plan = plan.cluster.profile or plan.build_cluster().device.profile
    return of_plan == profile


def _time(plan: CollectivePlan, profile: Profile) -> Seconds:
    return predict_collective(plan, profile).time_s


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit, arguments)


_NAMES = sorted(path.stem for path in FOLDER.glob("*.toml"))


@click.command("fitting.links", epilog="\b\nNAME:\n  " + "\n  ".join(_NAMES))
@click.argument("names", metavar="NAME...", nargs=-1, required=True, type=click.Choice(_NAMES))
def _fit(names: Sequence[str]) -> None:
    """Fit the link models NAME, and write their profiles."""
    for name in names:
        problem = read_problem(name)
        text = profile_text(problem, fit_links(problem))
        write_text(PROFILES / f"{name}.toml", text)
        named_profile.cache_clear()
        sys.stdout.write(text)


if __name__ == "__main__":
    sys.exit(main())
