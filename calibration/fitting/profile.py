"""The command that fits a profile to published step times; see `profile_fit`.

python -m rehearsal.calibration.fitting.profile a100
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from rehearsal.calibration.fitting.declaration import declared_names
from rehearsal.calibration.fitting.profile_file import profile_text, summary
from rehearsal.calibration.fitting.profile_fit import Fit, fit, fit_named
from rehearsal.calibration.program import run_program
from rehearsal.simulator.cli.options import FILE
from rehearsal.simulator.process.writing import write_text

__all__ = ["Fit", "fit", "fit_named", "main"]


@click.command("fitting.profile", epilog=f"NAME: {', '.join(declared_names())}")
@click.argument("name")
@click.option(
    "--output", type=FILE, help="Output file. Default: NAME-fitted.toml in the current folder."
)
@click.option("--dry-run", is_flag=True, help="Print the profile instead of writing it.")
def _fit(name: str, output: Path | None, dry_run: bool) -> None:
    """Fit a stand-alone profile's constants to published step times."""
    fitted = fit_named(name)
    text = profile_text(fitted, datetime.now(tz=UTC).date().isoformat())
    sys.stderr.write(summary(fitted))
    if dry_run:
        sys.stdout.write(text)
        return
    path = output or Path(f"{fitted.declaration.profile}-fitted.toml")
    write_text(path, text)
    sys.stderr.write(f"wrote {path}\n")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit, arguments)


if __name__ == "__main__":
    sys.exit(main())
