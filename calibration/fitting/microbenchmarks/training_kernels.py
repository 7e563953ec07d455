"""The published tables of training kernels, which have backward passes.

Their dense GEMMs are only a check. Their attention gives what the microbenchmarks lack:
the backward pass, and the older kernels. So do the grouped GEMMs of Ampere.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from rehearsal.calibration.fitting.kernels import (
    PUBLISHED,
    attention_works,
    measured_time,
    product_works,
)
from rehearsal.calibration.fitting.microbenchmarks.kernels import ATTENTION, GROUPED, achieved
from rehearsal.calibration.fitting.microbenchmarks.problem import (
    Numbers,
    Problem,
    Range,
    Row,
    Values,
    grouped,
    held_out,
    read_rows,
)
from rehearsal.models.work import Work
from rehearsal.simulator.pricing.kernels import formula_time
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.kernel_rates import attention_kernels
from rehearsal.topologies.profile import Profile

PUBLISHED_IN = "calibration/published"
_TABLES = {  # the device where rows name none, and the attention kernel
    "kernels-a100-pcie.csv": ("a100-pcie-80gb", ""),
    "kernels-b200.csv": ("b200-sxm-180gb", "cudnn"),
    "flash-attention.csv": ("", "flash-2"),
    "flash-attention-2022.csv": ("", "flash-1"),
    "attention-2026.csv": ("", "cudnn"),
}
_BACKWARD = {"attention_backward": Range(1.0, 0.3, 2.0)}
_WHOLE = {key: ATTENTION[key] for key in ("attention_efficiency", "attention_ramp")}
_WITHOUT_EXPERTS = {"a100-pcie-80gb"}  # no Ampere GPU was timed with balanced experts
_SHORTEST = 1e-4  # these were timed from Python, whose calls outlast shorter kernels
_MEASURED_FORWARD = {("ampere", "flash-2"), ("hopper", "cudnn"), ("blackwell", "cudnn")}


def _times(name: str, works: Sequence[Sequence[Work]], profile: Profile, _: Values) -> Numbers:
    rates = achieved(name, profile)
    return np.array([sum(formula_time(work, rates) for work in row) for row in works])


def _timed(row: Row) -> tuple[Sequence[Work], float]:
    is_attention = row["kind"] == "attention"
    works, flop = attention_works(row) if is_attention else product_works(row, 2.0)
    return works, measured_time(row, flop)


def training_kernels() -> Iterator[Problem]:
    """A problem for each table, device and kind; one without ranges is only scored."""
    for table, (usual, kernel) in _TABLES.items():
        every = ({"device": usual, **row} for row in read_rows(PUBLISHED / table))
        long = (row for row in every if _timed(row)[1] >= _SHORTEST)
        for (name, kind), rows in grouped(long, "device", "kind").items():
            if not attention_kernels(device(name)):
                continue
            works, times = zip(*map(_timed, rows), strict=True)
            section, ranges, split = "", {}, np.ones(len(rows), bool)
            if kind == "attention" and kernel:
                has_forward = (device(name).architecture, kernel) in _MEASURED_FORWARD
                section, ranges = kernel, _BACKWARD if has_forward else _WHOLE
                split = held_out(rows, "tokens", "heads", "key_width")
            elif kind == "grouped" and name in _WITHOUT_EXPERTS:
                section, ranges = "grouped", GROUPED
                split = held_out(rows, "batch", "rows", "columns", "inner")
            yield Problem(
                device=name,
                section=section,
                label=f"{table} {kind}",
                source=f"{PUBLISHED_IN}/{table}",
                ranges=ranges,
                setup={},
                times=partial(_times, name, works),
                measured=np.array(times),
                is_held_out=split,
            )
