"""Warnings about implausible results and approximations in captured models."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING

from rehearsal.simulator.output.reporting.captures import capture_notes
from rehearsal.topologies.profile_file import is_file_name
from rehearsal.topologies.units import Seconds, format_quantity, parse_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.collective_benchmark.result import CollectiveResult
    from rehearsal.simulator.prediction.results.prediction import Prediction

_MAX_PLAUSIBLE_TIME: Seconds = parse_quantity("30 d", "s")
_NETWORK_CAUSES = "link bandwidth, link latency and message sizes"
_CAUSES_BY_COMPONENT = {
    "compute_s": "batch.global, the model dimensions and the device's peak FLOP/s",
    "exposed_communication_s": _NETWORK_CAUSES,
    "bubble_s": "the pipeline stages and their times",
    "synchronization_s": "cluster.stragglers, cluster.jitter and cluster.pauses",
    "host_s": "the profile's kernel launch times",
    "cpu_optimizer_s": "training.offload and the host's memory bandwidth",
    "host_copies_s": "offloading and the bandwidth of the host link",
    "other_s": "cluster.read_rate",
}


def plausibility_warnings(result: Prediction) -> list[str]:
    """Return warnings about an implausible or approximate prediction, with causes."""
    return [*_iter_mfu_warnings(result), *_iter_step_time_warnings(result), *capture_notes(result)]


def _iter_mfu_warnings(result: Prediction) -> Iterator[str]:
    if result.mfu > 1:
        yield f"an MFU of {result.mfu:.0%} is impossible: {_explain_excess_mfu(result)}"


def _explain_excess_mfu(result: Prediction) -> str:
    """Explain why the MFU exceeds 100 %."""
    plan = result.job.plan
    for name in ("device_step", "stage_times"):
        if getattr(plan, name) is not None:
            return f"[{name}] is shorter than the model's FLOPs take at peak FLOP/s"
    if is_file_name(plan.cluster.device) or plan.cluster.profile:
        return "the device file or profile lets kernels exceed the peak FLOP/s"
    if result.job.model.attention != "none":
        return "MFU counts masked attention FLOPs, which the kernels skip"
    return "MFU counts convolutions as GEMMs, but Winograd and FFT need fewer FLOPs"


def _iter_step_time_warnings(result: Prediction) -> Iterator[str]:
    if result.step_time_s <= _MAX_PLAUSIBLE_TIME:
        return
    components = asdict(result.breakdown)
    largest = max(components, key=components.__getitem__)
    time = format_quantity(result.step_time_s, "s")
    yield f"a step time of {time} is implausible: check {_CAUSES_BY_COMPONENT[largest]}"


def collective_warnings(result: CollectiveResult) -> list[str]:
    """Return warnings about an implausible or trivial collective."""
    if result.plan.num_ranks == 1:
        return ["a collective on one rank sends nothing: add devices or nodes"]
    if result.time_s > _MAX_PLAUSIBLE_TIME:
        time = format_quantity(result.time_s, "s")
        return [f"a collective of {time} is implausible: check {_NETWORK_CAUSES}"]
    return []
