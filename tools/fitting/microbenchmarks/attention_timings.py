"""Read the timings of attention kernels for training from tables of three layouts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.simulator.profiles.kernel_rates.attention import FP32_KERNEL
from rehearsal.units import Flop, Seconds
from tools.fitting.kernels import measured_time, parse_attention_row
from tools.fitting.microbenchmarks.harness import BF16_BYTES, FP32_BYTES
from tools.fitting.microbenchmarks.problem import row_time
from tools.fitting.published_tables import CsvRow, read_csv_rows

_MIN_KERNEL_TIME: Seconds = 1e-4  # Python call overhead dominates shorter kernels
_MIN_MODULE_TIME: Seconds = 4e-4  # the same for SimuMax, which times Transformer Engine's module
_EXTRACT_NAME = "attention-kernels.csv"
_SINGLE_SOURCE_TABLES = {  # source, default device and kernel
    "kernels-a100-pcie.csv": ("simumax@4dcaae5", "a100-pcie-80gb", "flash-2"),
    "kernels-b200.csv": ("simumax@4dcaae5", "b200-sxm-180gb", "cudnn"),
    "flash-attention.csv": ("flash-attention-2", "", "flash-2"),
    "flash-attention-2022.csv": ("flash-attention@0251105", "", "flash-1"),
    "attention-2026.csv": ("cudnn-frontend@3929da2", "", "cudnn"),
}
_KERNEL_BY_SOFTWARE = {
    "aiter-.*|primus-turbo": "aiter",
    "ck": "ck",
    "triton|torch-sdpa-2025": "triton",
    # RTX GPUs run cuDNN's kernel within 7 % of FlashAttention 2.
    "flash-attn.*|torch-2.14-sdpa-.*|cudnn-.*": "flash-2",
}
_UNUSED_BACKWARD_KERNELS = frozenset(
    {
        # Primus adds dQ with fp32 atomics on MI300X and with 16-bit atomics on MI355X
        # (AMD-AGI/Primus @fd1eeabb, docs/02-user-guide/megatron-lm-training.md).
        ("mi300x", "aiter-asm-atomic16"),
        ("mi355x", "aiter-asm-atomic32"),
        ("mi355x", "aiter-2025-gqa"),  # AITER has since gained a kernel for GQA
    }
)


class AttentionTiming(NamedTuple):
    """The measured time of one attention shape.

    Fields:
        source: A project's name, and its commit or issue.
        direction: `forward`, `backward` or `both`.
    """

    device: str
    kernel: str
    source: str
    direction: str
    operator: FlashAttention
    batch: float
    time: Seconds

    @property
    def project(self) -> str:
        """The source without its commit or issue. Timings of one project are not independent."""
        return re.split("[@#]", self.source)[0]

    @property
    def kernel_works(self) -> tuple[KernelWork, ...]:
        """The kernels that were timed."""
        dtype_bytes = FP32_BYTES if self.kernel == FP32_KERNEL else BF16_BYTES
        shard = ShardSpec(self.batch, dtype_bytes=dtype_bytes)
        forward = self.operator.forward(shard)
        backward = self.operator.backward_input(shard)
        return {"forward": forward, "backward": backward}.get(self.direction, forward + backward)


def attention_operator(row: CsvRow) -> FlashAttention:
    """Return the operator of a benchmark row, which is causal unless it says otherwise."""
    heads = int(row["heads"])
    seq_len = int(row["tokens"])
    key_dim = int(row["key_width"])
    value_dim = int(row["value_width"])
    window = min(int(row.get("window", 0)) or seq_len, seq_len) / seq_len
    is_causal = row.get("causal", "true") == "true"
    return FlashAttention(
        "", heads, seq_len, key_dim, is_causal, value_dim, window_fraction=window * (2 - window)
    )


def read_attention_timings(folder: Path) -> list[AttentionTiming]:
    """Return the timings in `folder` and in `calibration/published`, except very short ones."""
    timings = (*_iter_collected_timings(folder), *_iter_extract(), *_iter_single_source_tables())
    return [timing for timing in timings if timing.time >= _MIN_KERNEL_TIME]


def _build_timing(row: CsvRow, time: Seconds) -> AttentionTiming:
    labels = row["device"], row["kernel"], row["source"], row["direction"]
    return AttentionTiming(*labels, attention_operator(row), float(row["batch"]), time)


def _iter_collected_timings(folder: Path) -> Iterator[AttentionTiming]:
    for row in read_csv_rows(folder / "components/attention.csv"):
        is_unused = (row["device"], row["software"]) in _UNUSED_BACKWARD_KERNELS
        if is_unused and row["direction"] == "backward":
            continue
        (kernel,) = (
            name
            for pattern, name in _KERNEL_BY_SOFTWARE.items()
            if re.fullmatch(pattern, row["software"])
        )
        yield _build_timing({**row, "kernel": kernel}, row_time(row))


def _iter_extract() -> Iterator[AttentionTiming]:
    for row in read_csv_rows(PUBLISHED_DIR / _EXTRACT_NAME):
        for direction in filter(row.get, ("forward", "backward", "both")):
            timing = _build_timing({**row, "direction": direction}, 0.0)
            flop = sum(map(_executed_flop, timing.kernel_works))
            yield timing._replace(time=measured_time({row["unit"]: row[direction]}, flop))


def _executed_flop(kernel: KernelWork) -> Flop:
    return 2 * kernel.rows * kernel.columns * kernel.inner * kernel.batch


def _iter_single_source_tables() -> Iterator[AttentionTiming]:
    for csv_name, (source, device_name, kernel) in _SINGLE_SOURCE_TABLES.items():
        for table_row in read_csv_rows(PUBLISHED_DIR / csv_name):
            row = {"source": source, "device": device_name, "kernel": kernel, **table_row}
            # The MI355X rows are sums of timings that are also collected by direction.
            if row["kind"] == "attention" and row["device"] != "mi355x":
                time = measured_time(row, parse_attention_row(row)[1])
                if time >= _MIN_MODULE_TIME or not source.startswith("simumax"):
                    yield _build_timing(row, time)
