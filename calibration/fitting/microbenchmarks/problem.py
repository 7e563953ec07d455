"""A table of timed kernels, its split by shape, and the robust fit of a few values."""

from __future__ import annotations

import csv
import statistics
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import least_squares

from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import parse_quantity

Row = Mapping[str, str]
Values = Mapping[str, float]
Numbers = NDArray[np.float64]

MICROSECOND = parse_quantity("1 us", "s")
_LIBRARIES = ("sglang_us", "trtllm_us", "vllm_us")
_LOSS_SCALE = 0.05  # log errors beyond it count linearly
_PRIOR = 0.03  # weight of a value's log distance from its start, against one row's error
_HELD_OUT = 3  # one shape in so many


class Range(NamedTuple):
    """Where a fitted value starts, which is also its weak prior, and its bounds."""

    start: float
    low: float
    high: float


class Problem(NamedTuple):
    """Timings of one kind of kernel on one device.

    Fields:
        device: catalogue name.
        section: of the device's file that the fit fills.
        label: what the report calls it.
        source: of the timings.
        ranges: fitted fields of `Profile`.
        setup: fitted values that describe the benchmark, and are not kept.
        times: predicted, given a profile and the values of `setup` [s].
        measured: [s].
        is_held_out: of each row.
    """

    device: str
    section: str
    label: str
    source: str
    ranges: Mapping[str, Range]
    setup: Mapping[str, Range]
    times: Callable[[Profile, Values], Any]
    measured: Numbers
    is_held_out: NDArray[np.bool_]


def range_in(unit: str, start: float, low: float, high: float) -> Range:
    """A range that is stated in `us` or in `GB/s`, in SI units."""
    one = parse_quantity(f"1 {unit}", "B/s" if unit.endswith("/s") else "s")
    return Range(start * one, low * one, high * one)


def read_rows(path: Path) -> list[Row]:
    """Rows of a CSV file with comment lines."""
    lines = path.read_text("utf-8").splitlines()
    return list(csv.DictReader(line for line in lines if not line.startswith("#")))


def grouped(rows: Iterable[Row], *keys: str) -> dict[tuple[str, ...], list[Row]]:
    """Rows by their values in some columns."""
    groups: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(tuple(row[key] for key in keys), []).append(row)
    return dict(sorted(groups.items()))


def column(rows: Sequence[Row], key: str) -> Any:
    """A column as an array, which formulas take in place of a number."""
    return np.array([float(row[key]) for row in rows])


def median_times(rows: Sequence[Row]) -> Numbers:
    """Median over the libraries that timed each row [s]."""
    times = ([float(row[key]) for key in _LIBRARIES if row.get(key)] for row in rows)
    return np.array([statistics.median(each) for each in times]) * MICROSECOND


def held_out(rows: Sequence[Row], *shape: str) -> NDArray[np.bool_]:
    """A third of the shapes, by a hash that is the same on every device."""
    names = (" ".join(row[key] for key in shape) for row in rows)
    return np.array([zlib.crc32(name.encode()) % _HELD_OUT == 0 for name in names])


def fit(ranges: Mapping[str, Range], ratios: Callable[[Values], Numbers]) -> dict[str, float]:
    """Values that bring predicted ÷ measured closest to one, to four digits."""
    start, low, high = np.log(np.array(list(ranges.values()))).T

    def residuals(logs: Numbers) -> Numbers:
        values = dict(zip(ranges, map(float, np.exp(logs)), strict=True))
        return np.concatenate([np.log(ratios(values)), _PRIOR * (logs - start)])

    solution = least_squares(
        residuals, start, bounds=(low, high), loss="soft_l1", f_scale=_LOSS_SCALE, ftol=1e-5
    )
    found = zip(ranges, np.exp(solution.x), strict=True)
    return {name: float(f"{value:.4g}") for name, value in found}
