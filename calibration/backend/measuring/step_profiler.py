"""Profile a step: when a rank computed, and when its collectives were in flight.

On a GPU these are the times of the kernels on the device, not those of their launches.

Limits: a send or receive shows only as waiting, not when its bytes travel, so it counts
as neither compute nor communication.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch.autograd import DeviceType
from torch.profiler import profile

from rehearsal.calibration.backend.training.training_task import ProfiledSpan, ProfiledSpans
from rehearsal.calibration.devices import Device
from rehearsal.topologies.units import parse_quantity

_HOST_COMM_PREFIXES = ("gloo:", "served:")  # the second is from parameter-server workers
_COLLECTIVE_KERNELS = ("nccl", "rccl", "msccl")
_HOST_COPIES = ("Memcpy HtoD", "Memcpy DtoH")
_DEVICE_COPIES = ("Memcpy", "Memset")
_WAIT_KEYWORDS = ("send", "recv", "barrier")
_MICROSECOND = parse_quantity("1 us", "s")


def profile_spans(step: Callable[[], None], device: Device = Device()) -> ProfiledSpans:  # noqa: B008 - stateless
    """Run `step` under the torch profiler; return its compute and communication spans."""
    device.synchronize()
    with profile(activities=device.activities) as profiler:
        step()
        device.synchronize()
    return events_to_spans(profiler.events(), device)


def lacks_gpu_kernels(spans: ProfiledSpans, device: Device) -> bool:
    """Return whether a GPU's profile has no kernel. Torch raises nothing if CUPTI records none."""
    kernels = (span for span in spans if not span.name.startswith(_DEVICE_COPIES))
    return device.is_asynchronous and not any(span.stream == "compute" for span in kernels)


def events_to_spans(events: Sequence[Any], device: Device) -> ProfiledSpans:
    """Convert the profiler's compute and communication events to sorted spans."""
    start = min((event.time_range.start for event in events), default=0.0)
    return tuple(
        ProfiledSpan(
            event.name.removeprefix("aten::"),
            stream,
            _MICROSECOND * (event.time_range.start - start),
            _MICROSECOND * (event.time_range.end - start),
        )
        for event in sorted(events, key=lambda event: event.time_range.start)
        if (stream := _classify_event(event, device))
    )


def _classify_event(event: Any, device: Device) -> str:
    """Label a profiler event `compute` or `communication`; empty for nested ops and waits."""
    name: str = event.name
    comm_stream = (
        "" if any(keyword in name.lower() for keyword in _WAIT_KEYWORDS) else "communication"
    )
    if event.device_type != DeviceType.CPU:
        if event.is_user_annotation:  # a range around kernels, with its gaps
            return ""
        is_communication = name.startswith((*_COLLECTIVE_KERNELS, *_HOST_COPIES))
        return comm_stream if is_communication else "compute"
    if name.startswith(_HOST_COMM_PREFIXES):
        return comm_stream
    parent = event.cpu_parent.name if event.cpu_parent else ""
    is_top_level_op = name.startswith("aten::") and not parent.startswith("aten::")
    return "compute" if is_top_level_op and not device.is_asynchronous else ""
