"""Answers that cannot be, and which part of the plan they come from."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING

from rehearsal.topologies.profile_file import is_file_name
from rehearsal.topologies.units import Seconds, format_quantity, parse_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.collective_benchmark.result import (
        CollectiveResult,
    )
    from rehearsal.simulator.prediction.results.prediction import Prediction

_LONGEST: Seconds = parse_quantity("30 d", "s")  # of a step that anybody waits for
_LINKS = "the bandwidth and latency of the links, and what is sent"
_CAUSES = {
    "compute_s": "batch.global, the model's dimensions and the device's peak",
    "exposed_communication_s": _LINKS,
    "bubble_s": "the pipeline's stages and their times",
    "synchronization_s": "what makes nodes unlike: stragglers, jitter, pauses",
    "host_s": "what the profile says of the host",
    "other_s": "cluster.read_rate",
}


def doubts(result: Prediction) -> list[str]:
    """Notes on a prediction that cannot be, each with its cause."""
    return [*_too_fast(result), *_too_slow(result)]


def _too_fast(result: Prediction) -> Iterator[str]:
    if result.mfu > 1:
        yield f"an MFU of {result.mfu:.0%} cannot be: {_reason(result)}"


def _reason(result: Prediction) -> str:
    """Why more FLOP are counted than the devices can do."""
    plan = result.job.plan
    for name in ("device_step", "stage_times"):
        if getattr(plan, name) is not None:
            return f"[{name}] states less time than the FLOP need at the device's peak"
    if is_file_name(plan.cluster.device) or plan.cluster.profile:
        return "the device's file or profile gives kernels more than the peak it states"
    if result.job.model.attention != "none":
        return "attention is counted in full, and most of it is not computed"
    return "convolutions are counted as products, and run with fewer FLOP"


def _too_slow(result: Prediction) -> Iterator[str]:
    if result.step_time_s <= _LONGEST:
        return
    parts = asdict(result.breakdown)
    largest = max(parts, key=parts.__getitem__)
    time = format_quantity(result.step_time_s, "s")
    yield f"a step of {time} cannot be meant: look at {_CAUSES[largest]}"


def collective_doubts(result: CollectiveResult) -> list[str]:
    """Notes on one collective that cannot be, or says nothing."""
    if result.plan.num_ranks == 1:
        return ["one device has nobody to send to: name more devices or nodes"]
    if result.time_s > _LONGEST:
        time = format_quantity(result.time_s, "s")
        return [f"a collective of {time} cannot be meant: look at {_LINKS}"]
    return []
