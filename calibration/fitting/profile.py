"""Fit a profile to published step times and write it; see `profile_fit`.

python -m rehearsal.calibration.fitting.profile a100
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from rehearsal.calibration.fitting.fit_config import list_fit_configs
from rehearsal.calibration.fitting.profile_file import format_profile, format_summary
from rehearsal.calibration.fitting.profile_fit import ProfileFit, fit, fit_named
from rehearsal.calibration.program import run_program
from rehearsal.simulator.cli.options import OUTPUT_FILE
from rehearsal.simulator.process.atomic_write import write_text

__all__ = ["ProfileFit", "fit", "fit_named", "main"]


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
