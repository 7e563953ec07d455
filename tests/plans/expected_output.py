"""Run the command line on the example plans and locate their expected output."""

import contextlib
import io
import os
from pathlib import Path

from rehearsal.simulator import cli

ROOT = Path(__file__).parents[2]
EXPECTED_DIR = Path(__file__).parent / "expected"


def example_plans():
    return sorted((ROOT / "plans").glob("*.toml"))


def expected_output_path(plan):
    return EXPECTED_DIR / f"{plan.stem}.txt"


def run_cli(plan):
    """Return the command, its exit code, its report and its notes as one text."""
    command = plan.relative_to(ROOT).as_posix()
    report = io.StringIO()
    previous_dir = Path.cwd()
    os.chdir(ROOT)
    code = 0
    try:
        with contextlib.redirect_stdout(report), contextlib.redirect_stderr(report):
            cli.main([command])
    except SystemExit as exit_info:
        code = exit_info.code
    finally:
        os.chdir(previous_dir)
    return f"$ simulate {command}\nexit code {code}\n\n{report.getvalue()}"


def write_expected_output():
    """Rewrite the expected output, and delete that of removed plans."""
    reports = {expected_output_path(plan): run_cli(plan) for plan in example_plans()}
    for path in set(EXPECTED_DIR.glob("*.txt")) - reports.keys():
        path.unlink()
    for path, report in reports.items():
        path.write_text(report, "utf-8")
