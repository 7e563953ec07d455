"""Tables of GEMMs, attention, experts and element-wise kernels as problems to fit.

Times come from the simulator's own `formula_time`, on whole columns at once. What a
benchmark times beside the kernel (casts, a KV cache, routing) is priced as memory
traffic with values of its own, which are not kept.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.fitting.microbenchmarks.problem import (
    MICROSECOND,
    Problem,
    Range,
    Row,
    Values,
    column,
    grouped,
    held_out,
    median_times,
    range_in,
    read_rows,
)
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.work import Attended, Share, Work, matrix_work, memory_work
from rehearsal.simulator.pricing.kernels import Achieved, formula_time
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.kernel_rates import attention_kernels
from rehearsal.topologies.profile import Profile

AICONFIGURATOR = "ai-dynamo/aiconfigurator @095f58a5 (Apache-2.0)"
_VIDUR = "microsoft/vidur @7d47513 (MIT)"
_NEUSIGHT = "sitar-lab/NeuSight @6945927 (MIT)"

_GEMM = {
    "matrix_efficiency": Range(0.8, 0.3, 1.0),
    "sustained_efficiency": Range(0.7, 0.3, 1.0),
    "kernel_time": range_in("us", 3, 1, 10),
    "tile_time": range_in("us", 1, 0.01, 20),
    "wave_rounding": Range(0.5, 0.01, 1.0),
}
_STREAM = {"memory_efficiency": Range(0.75, 0.3, 1.0)}
_NARROW = {
    "narrow_efficiency": Range(0.9, 0.2, 1.05),
    "narrow_sustained": Range(1.0, 0.5, 1.3),
    "narrow_tile_time": _GEMM["tile_time"],
}
# Tight bounds: few kernels are long enough to tell the burst from the sustained rate.
_BURST = {"burst": range_in("us", 200, 100, 300)}
_BESIDE = {"launch": range_in("us", 4, 0.1, 200), "passes": Range(1.0, 0.01, 20.0)}
ATTENTION = {
    "attention_efficiency": Range(0.7, 0.1, 1.0),
    "hidden_functions": Range(0.5, 0.001, 1.0),
    "attention_ramp": Range(0.5, 0.001, 8.0),
    "attention_sustained": Range(0.6, 0.2, 1.0),
    "attention_tail": Range(0.3, 0.001, 1.0),
}
GROUPED = {"grouped_efficiency": Range(0.9, 0.3, 1.0), "grouped_overlap": Range(0.5, 0.001, 1.0)}
_FORMATS = {  # the section, the peak that it is a share of, bytes of an operand
    "fp8": ("fp8", "fp8", 1.0),
    "fp8_block": ("fp8-block", "fp8", 1.0),
    "nvfp4": ("nvfp4", "fp4", 0.5),
}
_PASSES = {"add": 3, "gelu": 2}  # over rows x columns numbers
_BF16, _FP32 = 2.0, 4.0


def achieved(name: str, profile: Profile, narrow: str = "bf16") -> Achieved:
    """A device of the catalogue under a profile, in 16 bits."""
    peaks = device(name).peak
    return Achieved(device(name), profile, peaks["bf16"], peaks[narrow])


def timed_alone(work: Work, rates: Achieved, burst: float) -> Any:
    """Time of a kernel on a cool GPU, which gains `burst` on its power limit."""
    unlimited = replace(rates.profile, sustained_efficiency=1.0, attention_sustained=0.0)
    fast = formula_time(work, replace(rates, profile=unlimited))
    return np.maximum(fast, formula_time(work, rates) - burst)


def _beside(size: Any, rates: Achieved, setup: Values) -> Any:
    """Time of the benchmark's other kernels, which pass over `size` bytes."""
    return setup["launch"] + setup["passes"] * size / rates.bandwidth


def _gemm(rows: Any, columns: Any, inner: Any, operand: float | None = None) -> Work:
    return matrix_work(
        "", rows=rows, columns=columns, inner=inner, batch=1, element=_BF16, operand=operand
    )


def _streamed(name: str, size: Any, profile: Profile, _: Values) -> Any:
    return formula_time(memory_work("", size), achieved(name, profile))


def elementwise(folder: Path) -> Iterator[Problem]:
    """Streaming kernels over tensors far larger than the L2 cache.

    Those of a block are only scored: its adds hit in the cache, and its norms and gates
    are one serving library's.
    """
    blocks = read_rows(folder / "block-forward.csv")
    for (name,), rows in grouped(blocks, "device").items():
        hidden = column(rows, "hidden")
        inner = column(rows, "feed_forward") / column(rows, "tensor")
        split = held_out(rows, "hidden", "tokens")
        for kernel, moved in (("add", 3 * hidden), ("activation", 3 * inner), ("norm", 2 * hidden)):
            predict = partial(_streamed, name, _BF16 * moved * column(rows, "tokens"))
            times = column(rows, f"{kernel}_us") * MICROSECOND
            label = f"element-wise {kernel}"
            yield Problem(name, "elementwise", label, _VIDUR, {}, {}, predict, times, split)
    operators = read_rows(folder / "elementwise-fp32.csv")
    streams = (row for row in operators if row["function"] in _PASSES)
    for (name,), rows in grouped(streams, "device").items():
        if attention_kernels(device(name)):
            passes = np.array([_PASSES[row["function"]] for row in rows])
            size = _FP32 * passes * column(rows, "rows") * column(rows, "columns")
            times = column(rows, "time_us") * MICROSECOND
            predict = partial(_streamed, name, size)
            split = held_out(rows, "rows", "columns")
            yield Problem(
                name, "elementwise", "element-wise", _NEUSIGHT, _STREAM, {}, predict, times, split
            )


def _wide_times(name: str, work: Work, profile: Profile, setup: Values) -> Any:
    return timed_alone(work, achieved(name, profile), setup.get("burst", 0.0))


def _narrow_times(name: str, peak: str, work: Work, profile: Profile, setup: Values) -> Any:
    rates = achieved(name, profile, peak)
    cast = _beside((_BF16 + 1) * work.rows * work.inner, rates, setup)
    return timed_alone(work, rates, setup["burst"]) + cast


def gemms(folder: Path) -> Iterator[Problem]:
    """Dense GEMMs; a shape is a weight matrix, with all its numbers of tokens."""
    tables = grouped(read_rows(folder / "products.csv"), "format", "device")
    for (number_format, name), rows in tables.items():
        shape = [column(rows, key) for key in ("rows", "columns", "inner")]
        timed = median_times(rows), held_out(rows, "columns", "inner")
        if number_format == "bf16":
            predict = partial(_wide_times, name, _gemm(*shape))
            yield Problem(name, "gemm", "GEMM bf16", AICONFIGURATOR, _GEMM, _BURST, predict, *timed)
            continue
        section, peak, operand = _FORMATS[number_format]
        work = _gemm(shape[0], shape[1], shape[2], operand)
        predict = partial(_narrow_times, name, peak, work)
        label, setup = f"GEMM {section}", _BURST | _BESIDE
        yield Problem(name, section, label, AICONFIGURATOR, _NARROW, setup, predict, *timed)
    blocks = read_rows(folder / "block-forward.csv")
    for (name,), rows in grouped(blocks, "device").items():
        if ("bf16", name) not in tables:
            yield _block_gemms(name, rows)


def _block_gemms(name: str, rows: Sequence[Row]) -> Problem:
    """The two GEMMs of a gated MLP, on one tensor rank."""
    hidden = column(rows, "hidden")
    inner = column(rows, "feed_forward") / column(rows, "tensor")
    work = _gemm(
        np.tile(column(rows, "tokens"), 2),
        np.concatenate([2 * inner, hidden]),
        np.concatenate([hidden, inner]),
    )
    times = np.concatenate([column(rows, "up_us"), column(rows, "down_us")])
    split = np.tile(held_out(rows, "feed_forward", "tensor"), 2)
    predict = partial(_wide_times, name, work)
    return Problem(
        name, "gemm", "GEMM bf16", _VIDUR, _GEMM, {}, predict, times * MICROSECOND, split
    )


def _attention_work(rows: Sequence[Row]) -> Work:
    """Forward kernels of all rows, as one `Work` of arrays."""
    works: list[Work] = []
    for row in rows:
        heads, tokens, width = (int(row[key]) for key in ("heads", "tokens", "width"))
        window = min(int(row["window"]) or tokens, tokens) / tokens
        kept = window * (2 - window)
        kernel = FlashAttention("", heads, tokens, width, is_causal=True, kept=kept)
        works += kernel.forward(Share(float(row["batch"])))
    pairs = [work.attended for work in works]
    fields = ("heads", "filled", "flop", "functions", "moved")
    stacked: Any = {key: np.array([getattr(each, key) for each in pairs]) for key in fields}
    tokens = column(rows, "tokens")
    return replace(works[0], rows=tokens, columns=tokens, attended=Attended(**stacked))


def _attention_times(name: str, work: Work, cached: Any, profile: Profile, setup: Values) -> Any:
    rates = achieved(name, profile)
    return timed_alone(work, rates, setup["burst"]) + _beside(cached, rates, setup)


def attention(folder: Path) -> Iterator[Problem]:
    """Forward attention by a device's fastest kernel; a shape includes all batches."""
    table = read_rows(folder / "attention-forward.csv")
    for (name,), rows in grouped(table, "device").items():
        keys = ("batch", "tokens", "kv_heads", "width")
        cached = 4 * _BF16 * np.prod([column(rows, key) for key in keys], axis=0)
        predict = partial(_attention_times, name, _attention_work(rows), cached)
        split = held_out(rows, "tokens", "heads", "width", "window")
        kernel = attention_kernels(device(name))[0]
        yield Problem(
            name,
            kernel,
            "attention forward",
            AICONFIGURATOR,
            ATTENTION,
            _BURST | _BESIDE,
            predict,
            median_times(rows),
            split,
        )


def _expert_times(
    name: str, works: Sequence[Work], moved: Any, profile: Profile, setup: Values
) -> Any:
    rates = achieved(name, profile)
    products = sum(timed_alone(work, rates, setup["burst"]) for work in works)
    return products + _beside(moved, rates, setup)


def experts(folder: Path) -> Iterator[Problem]:
    """Layers of gated experts under balanced routing; a shape is one rank's weights."""
    table = read_rows(folder / "experts-forward.csv")
    balanced = (row for row in table if row["routing"] == "balanced")
    for (name,), rows in grouped(balanced, "device").items():
        hidden, width = column(rows, "hidden"), column(rows, "expert_width")
        count = column(rows, "experts")
        tokens = column(rows, "tokens") * column(rows, "top_k") / count
        local = count / column(rows, "expert_ranks")
        works = [
            replace(
                matrix_work("", rows=tokens, columns=n, inner=k, batch=local, element=_BF16),
                kind="grouped",
            )
            for n, k in ((2 * width, hidden), (hidden, width))
        ]
        # Permuting, the activation and the weighted sum.
        moved = _BF16 * local * tokens * (3 * hidden + 3 * width)
        predict = partial(_expert_times, name, works, moved)
        split = held_out(rows, "hidden", "expert_width", "expert_ranks")
        yield Problem(
            name,
            "grouped",
            "grouped GEMM",
            AICONFIGURATOR,
            GROUPED,
            _BURST | _BESIDE,
            predict,
            median_times(rows),
            split,
        )
