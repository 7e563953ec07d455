"""Fit the rates of chunked scans, and score them with each shape and each GPU left out.

    python -m tests.tools.fitting.scan_scores TABLE.csv

`calibration/components/scans.toml` names the sources. The table has the columns `device`,
`direction`, `time_us`, `lengths` (of a batch's sequences), `rule` and those of `SIZES`.
"""

import sys
from pathlib import Path

import numpy as np

from rehearsal.models.attention_layers.state_space_scan import ChunkedScan, ChunkedScanShape
from rehearsal.models.kernel_work import ShardSpec
from tests.programs.command_line import build_parser
from tools.fitting.microbenchmarks.problem import group_rows, row_time
from tools.fitting.microbenchmarks.scans import (
    build_time_ratios,
    fit_scan_rate,
)
from tools.fitting.published_tables import read_csv_rows

SIZES = ("heads", "head_dim", "num_groups", "state_dim", "chunk_size", "decay_rank")
SHAPE, GPU = ("heads", "num_groups", "lengths"), ("device",)


def read_timing(row):
    """Return a row's kernel, with its sequences packed into one sample, its GPU and its time."""
    lengths = [int(length) for length in row["lengths"].split()]
    shape = ChunkedScanShape(row["rule"], **{name: int(row[name]) for name in SIZES})
    scan = ChunkedScan("scan", sum(lengths), shape)
    shard = ShardSpec(1, attended_fraction=max(lengths) / sum(lengths))
    (kernel,) = scan.forward(shard) if row["direction"] == "forward" else scan.backward_input(shard)
    return kernel, row["device"], row_time(row)


def compute_held_out_errors(rows, columns):
    """Return each row's absolute error under a fit to the rows that differ in these columns."""
    groups = [[*map(read_timing, group)] for group in group_rows(rows, *columns).values()]
    ratios = []
    for held_out in groups:
        others = [timing for group in groups if group is not held_out for timing in group]
        ratios.extend(build_time_ratios(held_out)(fit_scan_rate(others)))
    return abs(np.array(ratios) - 1)


def iter_report(path):
    for rows in group_rows(read_csv_rows(path), "rule", "decay_rank", "direction").values():
        timings = [*map(read_timing, rows)]
        yield f"{timings[0][0].scan}: {fit_scan_rate(timings)}"
        for name, columns in (("shape", SHAPE), ("GPU", GPU)):
            if len(group_rows(rows, *columns)) > 1:
                errors = compute_held_out_errors(rows, columns)
                yield (
                    f"  each {name} left out: mean {errors.mean():.1%}, worst {errors.max():.1%},"
                    f" {sum(errors <= 0.25)} of {len(errors)} within 25 %"
                )


if __name__ == "__main__":
    parser = build_parser(__doc__)
    parser.add_argument("table", metavar="TABLE.csv", type=Path)
    options = parser.parse_args()
    sys.stdout.writelines(f"{line}\n" for line in iter_report(options.table))
