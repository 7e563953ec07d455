"""How far are single convolutions off? DeepBench's rows, kernel by kernel.

    python -m rehearsal.calibration.single_kernels

prints, for each device, format and direction, the errors of the matrix product alone
and of the fastest algorithm, under the profile of the device. Profiles of P100, V100
and Titan X have constants that were fitted on every third row in fp32.
A plan cannot say a single kernel, so that this is no score file.
"""

from __future__ import annotations

import csv
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.scoring.statistics import Errors, summarize
from rehearsal.models.operators import Convolution
from rehearsal.models.work import Direction, Share, Work
from rehearsal.simulator.cost_models.convolutions.choice import BEFORE_5_1, fastest
from rehearsal.simulator.cost_models.convolutions.rates import Rates
from rehearsal.simulator.pricing.kernels import Achieved
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Seconds, parse_quantity

FILE = Path(__file__).parents[1] / "published" / "deepbench-convolution.csv"
PRODUCT = ("implicit-gemm",)
LIBRARIES = {"titan-x-maxwell": BEFORE_5_1, "m40": BEFORE_5_1}
"""Algorithms of tables that were made before others came.

No convolution of 3x3 in them is faster than F(2x2, 3x3) allows.
"""
_LOADED = 8
"""Channels are rounded up to so many for tensor cores (conv_bench.cu @da81ba7)."""
_DIRECTIONS: tuple[Direction, ...] = ("forward", "input", "weight")


class Kernel(NamedTuple):
    """One measured convolution.

    Fields:
        name: row and direction.
        group: device, bytes of a number, format of the multiplications, direction.
        work: what it does.
        rates: what its device achieves.
        measured: time [s].
    """

    name: str
    group: tuple[str, str, str, str]
    work: Work
    rates: Rates
    measured: Seconds


def kernels(path: Path = FILE) -> Iterator[Kernel]:
    """Every measured direction of every row."""
    lines = path.read_text("utf-8").splitlines()
    for row in csv.DictReader(line for line in lines if not line.startswith("#")):
        rates = _rates(row["device"], row["peak"])
        operator = _operator(row, _LOADED if rates.is_on_tensor_cores else 1)
        share = Share(float(row["samples"]), element=float(row["element"]))
        works = (
            operator.forward(share),
            operator.backward_input(share),
            operator.backward_weight(share),
        )
        for direction, (work,) in zip(_DIRECTIONS, works, strict=True):
            if time := row[f"{direction}_ms"]:
                yield Kernel(
                    f"{row['id']} {direction}",
                    (row["device"], row["element"], row["peak"], direction),
                    work,
                    rates,
                    parse_quantity(f"{time} ms", "s"),
                )


def errors(offered: Sequence[str] = ()) -> dict[tuple[str, ...], Errors]:
    """Errors of each group when `offered` algorithms may be chosen."""
    by_group: dict[tuple[str, ...], list[tuple[str, float]]] = defaultdict(list)
    for kernel in kernels():
        known = offered or LIBRARIES.get(kernel.group[0], ())
        time = fastest(kernel.work, kernel.rates, known).time
        by_group[kernel.group].append((kernel.name, time / kernel.measured - 1))
    summaries = ((group, summarize(values)) for group, values in by_group.items())
    return {group: summary for group, summary in summaries if summary}


def table() -> str:
    """Errors of the product alone and of the fastest, group by group."""
    product, best = errors(PRODUCT), errors()
    head = f"{'device':16} {'B':>2} {'rate':5} {'direction':9} {'rows':>4}"
    errors_of = f"{'product: MAPE':>14} {'bias':>6} {'fastest: MAPE':>14} {'bias':>6}"
    lines = [f"{head} {errors_of} {'median':>7}"]
    for (name, element, peak, direction), old in product.items():
        new = best[name, element, peak, direction]
        lines.append(
            f"{name:16} {element:>2} {peak:5} {direction:9} {old.rows:4}"
            f" {old.mape:14.0%} {old.bias:+6.0%} {new.mape:14.0%} {new.bias:+6.0%}"
            f" {new.median:7.0%}"
        )
    return "\n".join(lines)


def _operator(row: dict[str, str], step: int) -> Convolution:
    height, width, kernel_height, kernel_width, stride, padding, inner, outer = (
        int(row[name])
        for name in (
            "height",
            "width",
            "kernel_height",
            "kernel_width",
            "stride",
            "padding",
            "channels_in",
            "channels_out",
        )
    )
    inner, outer = (step * -(-each // step) for each in (inner, outer))
    return Convolution(
        row["id"],
        inner,
        outer,
        kernel=(kernel_height, kernel_width),
        output=(
            (height + 2 * padding - kernel_height) // stride + 1,
            (width + 2 * padding - kernel_width) // stride + 1,
        ),
        inputs=inner * height * width,
    )


def _rates(name: str, peak: str) -> Rates:
    board = device(name)
    profile, rate = load_profile(board.profile), board.peak[peak]
    return Achieved(board, profile, rate, rate).convolution_rates
