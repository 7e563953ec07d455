"""Read DeepBench's convolution timings, for fitting the convolution model.

The P100, V100 and Titan X profiles were fitted to every third FP32 row.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.models.kernel_work import Direction, KernelWork, ShardSpec
from rehearsal.models.operators import Convolution
from rehearsal.simulator.algorithms.convolutions.algorithm_selection import (
    CUDNN_5_0_ALGORITHMS,
)
from rehearsal.simulator.algorithms.convolutions.rates import ConvRates
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.units import Seconds, parse_quantity
from tools.fitting.published_tables import CsvRow, read_csv_rows

DEEPBENCH_FILE = PUBLISHED_DIR / "deepbench-convolution.csv"
ALGORITHMS_BY_DEVICE = {"titan-x-maxwell": CUDNN_5_0_ALGORITHMS, "m40": CUDNN_5_0_ALGORITHMS}
"""The algorithms of devices that were benchmarked before cuDNN had newer ones.

None of their 3x3 convolutions is faster than Winograd F(2x2, 3x3) allows.
"""
_CHANNEL_ALIGNMENT = 8  # DeepBench pads channels for tensor cores (conv_bench.cu @da81ba7)
_DIRECTIONS: tuple[Direction, ...] = ("forward", "input", "weight")


class MeasuredConvolution(NamedTuple):
    """One pass of a DeepBench convolution.

    Fields:
        name: The row ID and the pass.
        group: (device, dtype bytes, compute dtype, pass).
    """

    name: str
    group: tuple[str, str, str, str]
    kernel_work: KernelWork
    rates: ConvRates
    measured_time: Seconds


def read_deepbench() -> Iterator[MeasuredConvolution]:
    """Yield the measured forward, dgrad and wgrad pass of each DeepBench convolution."""
    for row in read_csv_rows(DEEPBENCH_FILE):
        device = load_device(row["device"])
        peak = device.peak[row["peak"]]
        rates = DeviceRates(device, load_profile(device.profile), peak, peak).convolution_rates
        operator = _build_convolution(row, _CHANNEL_ALIGNMENT if rates.uses_tensor_cores else 1)
        shard = ShardSpec(float(row["samples"]), dtype_bytes=float(row["element"]))
        kernels_by_pass = (
            operator.forward(shard),
            operator.backward_input(shard),
            operator.backward_weight(shard),
        )
        for direction, (kernel_work,) in zip(_DIRECTIONS, kernels_by_pass, strict=True):
            if time := row[f"{direction}_ms"]:
                yield MeasuredConvolution(
                    f"{row['id']} {direction}",
                    (row["device"], row["element"], row["peak"], direction),
                    kernel_work,
                    rates,
                    parse_quantity(f"{time} ms", "s"),
                )


def _build_convolution(row: CsvRow, alignment: int) -> Convolution:
    height, width = int(row["height"]), int(row["width"])
    kernel_height, kernel_width = int(row["kernel_height"]), int(row["kernel_width"])
    stride = int(row["stride"])
    padding = int(row["padding"])
    in_channels = alignment * -(-int(row["channels_in"]) // alignment)
    out_channels = alignment * -(-int(row["channels_out"]) // alignment)
    return Convolution(
        row["id"],
        in_channels,
        out_channels,
        kernel_size=(kernel_height, kernel_width),
        output_size=(
            (height + 2 * padding - kernel_height) // stride + 1,
            (width + 2 * padding - kernel_width) // stride + 1,
        ),
        input_elements=in_channels * height * width,
    )
