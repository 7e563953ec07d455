"""Fit a profile to published step times and write it; see `profile_fit`.

python -m rehearsal.calibration.fitting.profile a100
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Sequence
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from platform import python_version

import click
import numpy as np

from rehearsal.calibration.fitting.fit_config import FitConfig, list_fit_configs
from rehearsal.calibration.fitting.profile_fit import ProfileFit, fit, fit_named
from rehearsal.calibration.fitting.retiming import constant_unit
from rehearsal.calibration.program import run_program
from rehearsal.simulator.cli.options import OUTPUT_FILE
from rehearsal.simulator.planning.text.toml_writer import TomlMatrix, to_toml
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.topologies.profile_file import parse_profile
from rehearsal.topologies.units import format_quantity

__all__ = ["ProfileFit", "fit", "fit_named", "main"]

PROGRAM = "python -m rehearsal.calibration.fitting.profile"
_DIGITS = 4
_TOO_MANY_TO_NAME = 3  # from this many tables on, `basis` gives only their count


def format_summary(profile_fit: ProfileFit) -> str:
    """Format the fitted constants and their errors for the terminal."""
    lines = []
    for file_index, path in enumerate(profile_fit.config.score_files):
        in_file = profile_fit.rows.file_indices == file_index
        errors = profile_fit.errors[in_file]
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
        f"{_format_percent(high)}; loss {profile_fit.solution.cost:.2f} after "
        f"{profile_fit.solution.num_evaluations} evaluations"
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
    texts = _format_constants(profile_fit)
    num_rows, num_constants = len(profile_fit.rows.ids), len(profile_fit.values)
    basis = f"{num_constants} constants fitted on {num_rows} rows of {_describe_sources(config)}"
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
        "cost": round(profile_fit.solution.cost, 3),
        "folds": config.num_folds,
        "held_out": [round(error, _DIGITS) for error in profile_fit.interval()],
        "at_bound": list(profile_fit.at_bound),
        "engine": "analytical",
        "versions": _format_versions(),
    }
    tables = {
        "title": config.title,
        "basis": basis,
        "algorithms": config.algorithms,
        **config.to_profile_tables(texts),
        "reasons": config.reasons(),
        "standard_errors_of_logs": _standard_errors(profile_fit),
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
    text = to_toml(tables, heading)
    parse_profile(config.profile_name, tomllib.loads(text))  # validates the output
    return text


def _format_constants(profile_fit: ProfileFit) -> dict[str, str]:
    """Format every constant, in profile file order."""
    texts = {fixed.name: fixed.text for fixed in profile_fit.config.fixed}
    texts |= {name: format_constant(name, value) for name, value in profile_fit.values.items()}
    texts |= {name: texts[source] for name, source in profile_fit.config.tied.items()}
    order = profile_fit.config.names()
    return {name: texts[name] for name in order}


def _standard_errors(profile_fit: ProfileFit) -> dict[str, str | float]:
    return {
        name: "at its bound" if error is None else round(error, _DIGITS)
        for name, error in profile_fit.standard_errors.items()
    }


def _describe_sources(config: FitConfig) -> str:
    names = [path.stem for path in config.score_files]
    return " and ".join(names) if len(names) < _TOO_MANY_TO_NAME else f"{len(names)} tables"


def _format_versions() -> str:
    try:
        rehearsal = version("rehearsal")
    except PackageNotFoundError:
        rehearsal = "unknown"
    packages = ", ".join(f"{name} {version(name)}" for name in ("numpy", "scipy"))
    return f"rehearsal {rehearsal}, {packages}, python {python_version()}"


@click.command("fitting.profile", epilog=f"NAME: {', '.join(list_fit_configs())}")
@click.argument("name")
@click.option(
    "--output",
    type=OUTPUT_FILE,
    help="Output file. Default: NAME-fitted.toml in the current folder.",
)
@click.option("--dry-run", is_flag=True, help="Print the profile instead of writing it.")
def _fit_command(name: str, output: Path | None, dry_run: bool) -> None:
    """Fit a stand-alone profile's constants to published step times."""
    profile_fit = fit_named(name)
    text = format_profile(profile_fit, datetime.now(tz=UTC).date().isoformat())
    sys.stderr.write(format_summary(profile_fit))
    if dry_run:
        sys.stdout.write(text)
        return
    path = output or Path(f"{profile_fit.config.profile_name}-fitted.toml")
    write_text(path, text)
    sys.stderr.write(f"wrote {path}\n")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit_command, arguments)


if __name__ == "__main__":
    sys.exit(main())
