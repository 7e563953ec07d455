"""Fit `SCAN_RATES`: `python -m rehearsal.calibration.fitting.microbenchmarks.scans TABLE.csv`.

`calibration/components/scans.toml` names the sources. In the table, `lengths` lists the sequences
of a batch, and the other columns are the fields of `ChunkedScanShape`, `device`, `direction` and
`time_us`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import click
import numpy as np

from rehearsal.calibration.fitting.microbenchmarks.harness import build_profile, device_rates
from rehearsal.calibration.fitting.microbenchmarks.problem import (
    ParamRange,
    ParamValues,
    fit_parameters,
    group_rows,
    row_time,
)
from rehearsal.calibration.fitting.published_tables import CsvRow, read_csv_rows
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.state_space_scan import ChunkedScan, ChunkedScanShape
from rehearsal.simulator.pricing.kernel_times.scan import ScanRate, scan_time
from rehearsal.topologies.kernel_rates.references import load_kernel_rates

_RANGES = {
    "flop_per_cycle": ParamRange(300, 10, 1e4),
    "chain_cycles": ParamRange(1e4, 100, 1e5),
    "chain_share": ParamRange(0.3, 0.05, 1),
}
_SIZES = ("heads", "head_dim", "num_groups", "state_dim", "chunk_size", "decay_rank")


def build_scan_kernel(row: CsvRow) -> KernelWork:
    """Return a row's kernel, with its sequences packed into one sample."""
    lengths = [int(length) for length in row["lengths"].split()]
    sizes: dict[str, Any] = {name: int(row[name]) for name in _SIZES}
    scan = ChunkedScan("scan", sum(lengths), ChunkedScanShape(row["rule"], **sizes))
    shard = ShardSpec(1, attended_fraction=max(lengths) / sum(lengths))
    return (scan.forward if row["direction"] == "forward" else scan.backward_input)(shard)[0]


def score_scan(rows: list[CsvRow]) -> Iterator[str]:
    """Fit one kind of scan; yield its rate, and the errors with each shape or GPU left out."""
    names = {row["device"] for row in rows}
    devices = {name: device_rates(name, build_profile(name, load_kernel_rates())) for name in names}
    cases = [(build_scan_kernel(row), devices[row["device"]]) for row in rows]
    launch_times = np.array([kernel.launches * gpu.profile.kernel_time for kernel, gpu in cases])
    measured = np.array([row_time(row) for row in rows])

    def ratios(is_used: Any, values: ParamValues) -> Any:
        times = launch_times + [scan_time(*case, ScanRate(**values)) for case in cases]
        return (times / measured)[is_used]

    yield f"{cases[0][0].scan}: {fit_parameters(_RANGES, partial(ratios, slice(None)))}"
    for columns in (("heads", "num_groups", "lengths"), ("device",))[: len(names)]:
        groups = group_rows(rows, *columns).values()
        masks = (np.array([row in group for row in rows]) for group in groups)
        fits = ((mask, fit_parameters(_RANGES, partial(ratios, ~mask))) for mask in masks)
        errors = abs(np.concatenate([ratios(*fit) for fit in fits]) - 1)
        summary = f"mean {errors.mean():.1%}, worst {errors.max():.1%}, {sum(errors <= 1 / 4)}"
        yield f"  by {columns[-1]}: {summary} of {len(errors)} within a quarter"


if __name__ == "__main__":
    kinds = group_rows(read_csv_rows(Path(sys.argv[1])), "rule", "decay_rank", "direction")
    click.echo("\n".join(line for rows in kinds.values() for line in score_scan(rows)))
