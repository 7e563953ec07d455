"""Fit the link constants of the built-in profiles.

    python -m tools.fitting.links deepbench-plx8

A config in `tools/fitting/configs/links` has the format that `machine/link_fit_problem.py`
describes. The fit takes the measurements that have `fit = true` and use this profile.
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

import click
import numpy as np

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.machine.link_fit_problem import (
    DEFAULT_LOSS_SCALE,
    LinkFitProblem,
    fit_links,
)
from rehearsal.calibration.nccl_tests.protocol_fitting import base_profile_name
from rehearsal.calibration.score_files.parser import read_score_file
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.profiles.profile_file import PROFILES_DIR, load_builtin_profile
from tools.data_folders import FIT_CONFIGS_DIR, RESULTS_DIR

LINK_FITS_DIR = FIT_CONFIGS_DIR / "links"
_SCORE_DIRS = (PUBLISHED_DIR, RESULTS_DIR)
_SIGNIFICANT_DIGITS = 4  # in the written profile


def load_link_problem(name: str) -> LinkFitProblem:
    """Load the fit described by `tools/fitting/configs/links/NAME.toml`."""
    config = tomllib.loads((LINK_FITS_DIR / f"{name}.toml").read_text("utf-8"))
    plans = []
    measured = []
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
    paths = [folder / f"{name}.toml" for folder in _SCORE_DIRS]
    return next((path for path in paths if path.is_file()), paths[0])


def format_profile(problem: LinkFitProblem, values: Sequence[float]) -> str:
    """Format the fitted profile as TOML."""
    filled_config = problem.fill_template(values, _SIGNIFICANT_DIGITS)
    errors = np.abs(problem.predict_times(values) / problem.measured_times - 1)
    heading = (
        f"Written by `python -m tools.fitting.links {problem.profile_name}`;",
        f"parameter bounds are in tools/fitting/configs/links/{problem.profile_name}.toml.",
    )
    profile_sections = {
        k: v for k, v in filled_config.items() if k not in {"on", "loss_scale", "bounds"}
    }
    fit_info = {
        "rows": len(problem.plans),
        "on": filled_config["on"],
        "fitted": list(problem.bounds),
        "loss_scale": filled_config.get("loss_scale", DEFAULT_LOSS_SCALE),
        "median_error": round(float(np.median(errors)), _SIGNIFICANT_DIGITS),
    }
    return to_toml({**profile_sections, "fit": fit_info}, heading)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit_command, arguments)


_FIT_NAMES = sorted(path.stem for path in LINK_FITS_DIR.glob("*.toml"))


@click.command("tools.fitting.links", epilog="\b\nNAME:\n  " + "\n  ".join(_FIT_NAMES))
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
