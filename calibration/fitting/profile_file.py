"""A fit as the text of a profile file, and as a summary for the terminal."""

from __future__ import annotations

import tomllib
from importlib.metadata import PackageNotFoundError, version
from platform import python_version

import numpy as np

from rehearsal.calibration.fitting.declaration import Declaration
from rehearsal.calibration.fitting.profile_fit import Fit
from rehearsal.calibration.fitting.repricing import unit_of
from rehearsal.simulator.planning.text.dumping import Matrix, to_toml
from rehearsal.topologies.profile_file import parse_profile
from rehearsal.topologies.units import format_quantity

PROGRAM = "python -m rehearsal.calibration.fitting.profile"
_DIGITS = 4
_MANY = 3  # tables, whose names are then only in the record of the fit


def summary(fitted: Fit) -> str:
    """Summary, for the terminal, of how well the constants suit the rows."""
    lines = []
    for number, path in enumerate(fitted.declaration.on):
        member = fitted.rows.groups == number
        errors = fitted.errors[member]
        held = 1 / (1 + fitted.held_out[member]) - 1
        lines.append(
            f"{path.name}: {member.sum()} rows, MAPE {_percent(np.abs(errors).mean())}"
            f", bias {_percent(errors.mean())}"
            f"; held out: MAPE {_percent(np.abs(held).mean())}"
        )
    for name, value in fitted.values.items():
        error = fitted.standard_errors[name]
        spread = "at its bound" if error is None else f"+- {_percent(error)}"
        lines.append(f"{name} = {written(name, value)} ({spread})")
    low, high = fitted.interval()
    lines.append(
        f"held-out interval, measured time relative to predicted: {_percent(low)} to "
        f"{_percent(high)}; loss {fitted.solution.cost:.2f} after "
        f"{fitted.solution.evaluations} evaluations"
    )
    return "\n".join(lines) + "\n"


def _percent(value: float) -> str:
    return f"{100 * value:.2f} %"


def written(name: str, value: float) -> str:
    """A constant as the profile says it, in four digits."""
    return format_quantity(value, unit_of(name), _DIGITS)


def profile_text(fitted: Fit, date: str) -> str:
    """Profile as TOML text.

    Args:
        fitted: constants and how they were found.
        date: of the fit, as 2026-11-21.
    """
    declaration = fitted.declaration
    texts = _constant_texts(fitted)
    rows, count = len(fitted.rows.ids), len(fitted.values)
    basis = f"{count} constants fitted on {rows} rows of {_sources(declaration)}"
    free = [name for name in fitted.values if name not in fitted.at_bound]
    record = {
        "date": date,
        "rows": rows,
        "on": [
            f"{path.name}: {(fitted.rows.groups == number).sum()} rows"
            for number, path in enumerate(declaration.on)
        ],
        "loss": ("soft_l1 on log(predicted / measured), with equal total weight per file"),
        "loss_scale": declaration.loss_scale,
        "cost": round(fitted.solution.cost, 3),
        "folds": declaration.folds,
        "held_out": [round(error, _DIGITS) for error in fitted.interval()],
        "at_bound": list(fitted.at_bound),
        "engine": "analytical",
        "versions": _versions(),
    }
    tables = {
        "title": declaration.title,
        "basis": basis,
        "algorithms": declaration.algorithms,
        **declaration.nested(texts),
        "reasons": declaration.reasons(),
        "standard_errors_of_logs": _deviations(fitted),
        "covariance_of_logs": {"names": free, "rows": Matrix(fitted.covariance.tolist(), ".3e")},
        "fit": record,
    }
    heading = (
        f"Written by `{PROGRAM} {declaration.profile}`;",
        f"parameter bounds are in calibration/fits/{declaration.profile}.toml.",
    )
    text = to_toml(tables, heading)
    parse_profile(declaration.profile, tomllib.loads(text))  # or it is no profile
    return text


def _constant_texts(fitted: Fit) -> dict[str, str]:
    """Every constant as text, in the order in which profiles list them."""
    texts = {fixed.name: fixed.text for fixed in fitted.declaration.fixed}
    texts |= {name: written(name, value) for name, value in fitted.values.items()}
    texts |= {name: texts[source] for name, source in fitted.declaration.same.items()}
    order = fitted.declaration.names()
    return {name: texts[name] for name in order}


def _deviations(fitted: Fit) -> dict[str, str | float]:
    return {
        name: "at its bound" if error is None else round(error, _DIGITS)
        for name, error in fitted.standard_errors.items()
    }


def _sources(declaration: Declaration) -> str:
    names = [path.stem for path in declaration.on]
    return " and ".join(names) if len(names) < _MANY else f"{len(names)} tables"


def _versions() -> str:
    try:
        rehearsal = version("rehearsal")
    except PackageNotFoundError:
        rehearsal = "unknown"
    packages = ", ".join(f"{name} {version(name)}" for name in ("numpy", "scipy"))
    return f"rehearsal {rehearsal}, {packages}, python {python_version()}"
