"""Compare the collectives that a one-rank job made with those of its plan."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from rehearsal.calibration.backend.library_validation.collectives import (
    NEGLIGIBLE_SHARE,
    count_rank_calls,
    has_similar_bytes,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.units import Bytes, Count, format_quantity, parse_quantity

_MAX_SMALL_BYTES = parse_quantity("1 KiB", "B")  # losses, norms and token counts
# Calls are extrapolated less exactly, because buckets do not follow the layers.
_CALLS_TOLERANCE = 0.25
_MIN_CALLS_DIFFERENCE = 3


class Volume(NamedTuple):
    """One rank's calls and message bytes per step."""

    calls: Count = 0.0
    bytes: Bytes = 0.0


Traffic = Mapping[tuple[str, int], Volume]
"""Volumes by collective and group size."""


def sum_traffic(rows: Iterable[tuple[str, int, Bytes, Count]]) -> Traffic:
    """Sum rows of collective, group size, message size and calls, except for small messages."""
    traffic: dict[tuple[str, int], Volume] = defaultdict(Volume)
    for op, group_size, size, calls in rows:
        if size > _MAX_SMALL_BYTES:
            # The recorder sees a ring's exchanges as single sends.
            kind = ("send", 1) if op in {"send", "neighbour-exchange"} else (op, group_size)
            traffic[kind] = Volume(traffic[kind].calls + calls, traffic[kind].bytes + calls * size)
    return dict(traffic)


def predict_traffic(plan: ResolvedPlan) -> Traffic:
    """Return the traffic of one rank of a plan without a pipeline."""
    dims = plan.parallelism.parallel_dims
    return sum_traffic(
        (op, int(dims.group_layout(axis).ranks), size, calls)
        for (op, axis, size), calls in count_rank_calls(build_job(plan)).items()
    )


def describe_differences(measured: Traffic, planned: Traffic) -> Iterator[str]:
    """Yield a sentence on each collective whose traffic differs from the plan's."""
    if planned and not measured:
        yield "no collectives were recorded, so the traffic is unchecked"
        return
    total = sum(volume.bytes for volume in (*measured.values(), *planned.values())) / 2
    for op, group_size in sorted({*measured, *planned}):
        actual = measured.get((op, group_size), Volume())
        expected = planned.get((op, group_size), Volume())
        calls_tolerance = max(_CALLS_TOLERANCE * expected.calls, _MIN_CALLS_DIFFERENCE)
        is_negligible = max(actual.bytes, expected.bytes) <= NEGLIGIBLE_SHARE * total
        has_other_calls = abs(actual.calls - expected.calls) > calls_tolerance and not is_negligible
        if has_other_calls or not has_similar_bytes(actual.bytes, expected.bytes, total):
            name = op if group_size == 1 else f"{op} among {group_size} ranks"
            yield (
                f"{name}: the job has {_format_volume(actual)} per step, the plan"
                f" {_format_volume(expected)}; predictions keep the plan's"
            )


def _format_volume(volume: Volume) -> str:
    calls = round(volume.calls)
    size = format_quantity(volume.bytes, "B")
    noun = "call" if calls == 1 else "calls"
    return f"{calls:,} {noun} ({size})" if calls else "none"
