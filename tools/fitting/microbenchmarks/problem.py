"""Read microbenchmark CSVs, split them by shape and fit parameters by least squares."""

from __future__ import annotations

import statistics
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import least_squares

from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Seconds, parse_quantity
from tools.fitting.published_tables import CsvRow

ParamValues = Mapping[str, float]
FittedRates = dict[str, dict[str, dict[str, Any]]]
"""The coefficients fitted so far, by device name and section."""

MICROSECOND = parse_quantity("1 us", "s")
_LIBRARY_COLUMNS = ("sglang_us", "trtllm_us", "vllm_us")
_LOSS_SCALE = 0.05  # larger log errors count linearly
_PRIOR_WEIGHT = 0.03  # relative to one row's error
_HOLD_OUT_EVERY = 3  # shapes


class ParamRange(NamedTuple):
    """The initial value of a parameter, which is also a weak prior, and its bounds."""

    initial: float
    low: float
    high: float


class BenchmarkProblem(NamedTuple):
    """The timings of one kind of kernel on one device, and what to fit to them.

    Fields:
        label: The name in the report.
        predict_times: Maps a profile and the `setup` values to times [s].
        section: The section of the device's rates file that the fit fills; empty to only score.
        ranges: The `Profile` fields to fit.
        setup: Nuisance parameters of the benchmark, fitted but not saved.
        fixed: `Profile` fields that are saved without being fitted.
        profile_options: Arguments of `microbenchmark_profile_fields`, such as the precision.
        row_sources: The source of each row, if there are several.
    """

    device: str
    label: str
    predict_times: Callable[[Profile, ParamValues], Any]
    measured_times: FloatArray
    is_held_out: NDArray[np.bool_]
    section: str = ""
    source: str = ""
    ranges: Mapping[str, ParamRange] = MappingProxyType({})
    setup: Mapping[str, ParamRange] = MappingProxyType({})
    fixed: ParamValues = MappingProxyType({})
    profile_options: Mapping[str, str] = MappingProxyType({})
    row_sources: Sequence[str] = ()

    def time_ratios(self, profile: Profile, setup: ParamValues) -> FloatArray:
        """Return predicted / measured time for each row."""
        return np.asarray(self.predict_times(profile, setup) / self.measured_times)


def range_in_unit(unit: str, initial: float, low: float, high: float) -> ParamRange:
    """Convert a range from `us` or `GB/s` to SI units."""
    scale = parse_quantity(f"1 {unit}", "B/s" if unit.endswith("/s") else "s")
    return ParamRange(initial * scale, low * scale, high * scale)


def group_rows(rows: Iterable[CsvRow], *column_names: str) -> dict[tuple[str, ...], list[CsvRow]]:
    """Group rows by their values in the given columns."""
    groups: dict[tuple[str, ...], list[CsvRow]] = {}
    for row in rows:
        groups.setdefault(tuple(row[column_name] for column_name in column_names), []).append(row)
    return dict(sorted(groups.items()))


def column(rows: Sequence[CsvRow], key: str) -> Any:
    """Return one CSV column as a float array."""
    return np.array([float(row[key]) for row in rows])


def row_time(row: CsvRow) -> Seconds:
    """Return the time in a row's `time_us` column [s]."""
    return float(row["time_us"]) * MICROSECOND


def median_times(rows: Sequence[CsvRow]) -> FloatArray:
    """Return each row's median time over the libraries that measured it [s]."""
    times = (
        [float(row[column_name]) for column_name in _LIBRARY_COLUMNS if row.get(column_name)]
        for row in rows
    )
    return np.array([statistics.median(library_times) for library_times in times]) * MICROSECOND


def held_out_mask(rows: Sequence[CsvRow], *shape_columns: str) -> NDArray[np.bool_]:
    """Return a mask of the held-out rows: a third of the shapes, the same on all devices."""
    # CRC32, because `hash` of a string differs between processes.
    shape_keys = (" ".join(row[key] for key in shape_columns) for row in rows)
    return np.array(
        [zlib.crc32(shape_key.encode()) % _HOLD_OUT_EVERY == 0 for shape_key in shape_keys]
    )


def fit_parameters(
    ranges: Mapping[str, ParamRange], ratios: Callable[[ParamValues], FloatArray]
) -> dict[str, float]:
    """Fit parameters so that the predicted / measured `ratios` are closest to one."""
    initial, low, high = np.log(np.array(list(ranges.values()))).T

    def residuals(log_values: FloatArray) -> FloatArray:
        values = dict(zip(ranges, map(float, np.exp(log_values)), strict=True))
        return np.concatenate([np.log(ratios(values)), _PRIOR_WEIGHT * (log_values - initial)])

    solution = least_squares(
        residuals, initial, bounds=(low, high), loss="soft_l1", f_scale=_LOSS_SCALE, ftol=1e-5
    )
    fitted = zip(ranges, np.exp(solution.x), strict=True)
    return {name: float(f"{value:.4g}") for name, value in fitted}
