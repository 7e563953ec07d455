"""Fitting what convolutions without tensor cores have in common on all devices.

    python -m rehearsal.calibration.fitting.convolutions

prints the constants of `Shared` that suit the fitted rows best, beside those in use,
and the errors of both on the other rows. `calibration/fits/shared/convolutions.toml`
names the rows. Each device has a rate and a start of its own, fitted at once; those in
its profile are from a fit by itself.
"""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from scipy.optimize import least_squares

from rehearsal.calibration.fitting.kernels import Timed, read_kernels
from rehearsal.calibration.fitting.repricing import Numbers
from rehearsal.calibration.scoring.kernels import LIBRARIES
from rehearsal.simulator.cost_models.convolutions.choice import fastest
from rehearsal.simulator.cost_models.convolutions.rates import Rates, Shared
from rehearsal.simulator.pricing.kernels import Achieved
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.units import FlopPerSecond

FILE = Path(__file__).parents[1] / "fits" / "shared" / "convolutions.toml"
_STEP = 1e-2  # relative, since the fastest algorithm changes


class Board(NamedTuple):
    """Convolutions of one device.

    Fields:
        name: of the device.
        peak: in the format of the rows [FLOP/s].
        rates: in use.
        rows: measured.
    """

    name: str
    peak: FlopPerSecond
    rates: Rates
    rows: tuple[Timed, ...]


def read_boards(table: Mapping[str, Any]) -> list[Board]:
    """Devices that a declaration names by their fits."""
    boards = []
    for fit in table["on"]:
        problem = read_kernels(fit)
        known = device(problem.table["device"])
        peak = known.peak[problem.table["precision"]]
        rates = Achieved(known, problem.profile, peak, peak).convolution_rates
        rows = tuple(row for row in problem.kernels if row.kind == "convolution")
        boards.append(Board(known.name, peak, rates, rows))
    return boards


def in_use(table: Mapping[str, Any], boards: Sequence[Board]) -> Numbers:
    """Constants as they stand: shared ones, then rate and start of each device."""
    shared = [getattr(Shared(), name) for name in table["shared"]]
    own = [(each.rates.product / each.peak, each.rates.kernel_time) for each in boards]
    return np.array([*shared, *np.ravel(own)])


def fit(table: Mapping[str, Any], boards: Sequence[Board]) -> Numbers:
    """Constants that suit the fitted rows best, in the order of `in_use`."""
    given = [*table["shared"].values(), *[*table["each"].values()] * len(boards)]
    solution = least_squares(
        lambda logs: np.concatenate(residuals(table, boards, np.exp(logs))),
        np.log(in_use(table, boards)),
        bounds=[np.log([each[end] for each in given]) for end in ("low", "high")],
        loss="soft_l1",
        f_scale=table["loss_scale"],
        diff_step=_STEP,
    )
    return np.asarray(np.exp(solution.x))


def residuals(
    table: Mapping[str, Any], boards: Sequence[Board], values: Numbers, *, is_fit: bool = True
) -> list[Numbers]:
    """Log(predicted ÷ measured) of each device's rows, of those fitted on or others."""
    given = iter(map(float, values))
    shared = Shared(**{name: next(given) for name in table["shared"]})
    found = []
    for board in boards:
        rate = next(given) * board.peak
        rates = board.rates._replace(
            product=rate, vector=rate, kernel_time=next(given), shared=shared
        )
        offered = LIBRARIES.get(board.name, ())
        ratios = [
            fastest(row.works[0], rates, offered).time / row.time
            for row in board.rows
            if row.is_fit == is_fit
        ]
        found.append(np.log(ratios))
    return found


def main() -> int:
    """Print constants and errors."""
    table = tomllib.loads(FILE.read_text("utf-8"))
    boards = read_boards(table)
    old, new = in_use(table, boards), fit(table, boards)
    lines = [f"{'':16} {'found':>6} {'in use':>6}"]
    for name, found, used in zip(table["shared"], new, old, strict=False):
        lines.append(f"{name:16} {found:6.3f} {used:6.3f}")
    lines.append("median held-out error")
    errors = [residuals(table, boards, values, is_fit=False) for values in (new, old)]
    for board, found, used in zip(boards, *errors, strict=True):
        medians = [np.median(np.abs(np.expm1(each))) for each in (found, used)]
        lines.append(f"{board.name:16} {medians[0]:6.1%} {medians[1]:6.1%}")
    print("\n".join(lines))  # noqa: T201 - what it is for
    return 0


if __name__ == "__main__":
    sys.exit(main())
