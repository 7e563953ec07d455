"""Fit the software and site layers on all published step times, and cross-validate.

    python -m rehearsal.calibration.fitting.joint

writes the values in `topologies/layers`, `calibration/fits/cross-validation.json`, the
intervals and the errors after calibration, in about five CPU minutes.
Nothing is random.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from rehearsal.calibration.fitting import after_calibration
from rehearsal.calibration.fitting.observations import Observation, representative
from rehearsal.calibration.fitting.sensitivity import linearised, step_time
from rehearsal.calibration.fitting.surrogate import Measured, Surrogate, fitted_names
from rehearsal.calibration.program import run_program
from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.scoring import folds, intervals
from rehearsal.simulator.process.collector import collector_paused
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies import layers
from rehearsal.topologies.layers import Values, parameters
from rehearsal.topologies.units import Ratio

PUBLISHED = Path(__file__).parents[1] / "published"
_TOLERANCE: Ratio = 0.015  # of the tangents against a true prediction
_PASSES = 4
_SLOW_HOST = 2.5  # times the priors' host times, at which most kinks have been passed


def measured_rows(found: Sequence[Observation]) -> tuple[list[Measured], Ratio]:
    """Rows with tangents that hold where the fits end, and their last worst error."""
    priors = {name: parameters()[name].prior for name in fitted_names()}
    # A fit cannot find a launch-bound path that no tangent has seen.
    slow_host = {n: v * _SLOW_HOST ** (".host_" in n) for n, v in priors.items()}
    rows = []
    with Progress("linearising", len(found)) as progress:
        for done, each in enumerate(found):
            progress.show(done, each.table)
            row = Measured(each.table, each.source, each.measured())
            row.tangents.append(linearised(each.plan, priors, fitted_names()))
            _refine(row, each, slow_host)
            rows.append(row)
    worst = 0.0
    for _ in range(_PASSES):
        worst = _refine_all(rows, found, Surrogate(rows).folds().__getitem__)
        if worst < 2 * _TOLERANCE:
            break
    return rows, worst


def _refine_all(
    rows: Sequence[Measured], found: Sequence[Observation], values_of: Callable[[str], Values]
) -> Ratio:
    """Refine every row at its source's values; the worst error before that [1]."""
    errors = []
    with Progress("checking", len(rows)) as progress:
        for done, (row, each) in enumerate(zip(rows, found, strict=True)):
            progress.show(done, each.table)
            errors.append(_refine(row, each, values_of(row.source)))
    return max(errors)


def _refine(row: Measured, observation: Observation, values: Values) -> Ratio:
    """Add a tangent if the others miss the true prediction; their error [1]."""
    time = step_time(observation.plan, values)
    error = abs(row.approximated(values) / time - 1)
    if error > _TOLERANCE:
        # Products of parameters are not convex, so a distant tangent can lie above.
        most = (1 + _TOLERANCE) * time
        row.tangents[:] = [each for each in row.tangents if each.at(values) < most]
        row.tangents.append(linearised(observation.plan, values, fitted_names()))
    return error


def record(surrogate: Surrogate, worst: Ratio) -> dict[str, Any]:
    """Content of the cross-validation file."""

    def error(*off: str) -> Ratio:
        return round(surrogate.mean_error(surrogate.left_out_errors(off)), 4)

    return {
        "format": folds.FORMAT,
        "rows": len(surrogate.tables),
        "tables": len(set(surrogate.tables)),
        "worst_linearisation_error": round(worst, 4),
        "mean_error": error(),
        "mean_error_without": {name: error(name) for name in surrogate.names},
        "folds": surrogate.folds(),
    }


def with_values(text: str, layer: str, values: Values) -> str:
    """A layer's file with other values, and all else as it was."""
    for name, value in values.items():
        table = re.escape(f"[parameters.{name.removeprefix(f'{layer}.')}]")
        line = re.compile(rf"({table}.*?^value = )\S+", re.DOTALL | re.MULTILINE)
        text = line.sub(rf"\g<1>{value!r}", text, count=1)
    return text


def write(surrogate: Surrogate, worst: Ratio) -> None:
    """Write the layers' values and the cross-validation file."""
    values = surrogate.fit()
    for layer in layers.LAYERS:
        path = layers.FOLDER / f"{layer}.toml"
        write_text(path, with_values(path.read_text("utf-8"), layer, values))
    write_text(folds.FILE, json.dumps(record(surrogate, worst), indent=1) + "\n")
    folds.cross_validation.cache_clear()


@click.command("fitting.joint")
@click.option("--dry-run", is_flag=True, help="Print the values and write nothing.")
def _fit(dry_run: bool) -> None:
    """Fit the software and site layers on all published step times."""
    with collector_paused():
        found = list(representative(read_score_files([PUBLISHED])))
        rows, worst = measured_rows(found)
    surrogate = Surrogate(rows)
    for name, value in surrogate.fit().items():
        click.echo(f"{name} = {value:g}")
    if not dry_run:
        write(surrogate, worst)
        intervals.main()
        after_calibration.main()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit, arguments)


if __name__ == "__main__":
    sys.exit(main())
