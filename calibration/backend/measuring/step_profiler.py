"""Profile a step: when a rank computed, and when it communicated.

On a GPU these are the times of the kernels on the device, not those of their launches. Events are
classified by the rules of the trace reader, in `simulator/analyses/traces/kernel_names.py`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch.autograd import DeviceType
from torch.profiler import profile, record_function

from rehearsal.calibration.backend.training.training_task import (
    ProfiledSpan,
    ProfiledSpans,
    StepProfile,
)
from rehearsal.calibration.devices import Device
from rehearsal.simulator.analyses.traces.kernel_names import (
    BACKEND_CALL,
    HOST_COPY,
    WAIT_OPERATOR,
    classify_traced_kernel,
    find_collective_kind,
)
from rehearsal.simulator.analyses.traces.kineto_events import TraceEvent
from rehearsal.simulator.analyses.traces.traced_step import classify_collective
from rehearsal.simulator.prediction.results.kernel_classes import DetailedClass, coarsen_classes
from rehearsal.simulator.profiles.step_components import KernelClass
from rehearsal.units import Seconds, parse_quantity

_STEP_MARKER = "profiled step"
_SERVER_PREFIX = "served:"  # of the pushes and pulls of parameter-server workers
_COPIES = ("Memcpy", "Memset")
_MICROSECOND = parse_quantity("1 us", "s")


def profile_step(
    step: Callable[[], None], barrier: Callable[[], None], device: Device
) -> StepProfile:
    """Run `step` under the torch profiler; return its spans and the times of its kernels."""
    device.synchronize()
    with profile(activities=device.activities) as profiler:
        # The profiler takes long to start, and differently long on each rank.
        barrier()
        with record_function(_STEP_MARKER):
            step()
            device.synchronize()
    events = profiler.events()
    markers = (event for event in events if event.name == _STEP_MARKER)
    start = min(marker.time_range.start for marker in markers)
    events = [event for event in events if event.time_range.start >= start]
    return StepProfile(events_to_spans(events, device), sum_kernel_times(events))


def lacks_gpu_kernels(spans: ProfiledSpans, device: Device) -> bool:
    """Return whether a GPU's profile has no kernel. Torch raises nothing if CUPTI records none."""
    kernels = (span for span in spans if not span.name.startswith(_COPIES))
    return device.is_asynchronous and not any(span.stream == "compute" for span in kernels)


def events_to_spans(events: Sequence[Any], device: Device) -> ProfiledSpans:
    """Convert the profiler's compute and communication events to sorted spans."""
    start = min((event.time_range.start for event in events), default=0.0)
    gpu_calls = [event for event in events if _is_on_gpu(event) and BACKEND_CALL.match(event.name)]
    spans = []
    for event in sorted(events, key=lambda event: event.time_range.start):
        if _is_on_gpu(event):
            stream, kind = _classify_gpu_event(event, gpu_calls)
        else:
            stream, kind = _classify_host_event(event, device)
        if stream:
            begin = _MICROSECOND * (event.time_range.start - start)
            end = _MICROSECOND * (event.time_range.end - start)
            spans.append(ProfiledSpan(event.name.removeprefix("aten::"), stream, begin, end, kind))
    return tuple(spans)


def sum_kernel_times(events: Sequence[Any]) -> dict[KernelClass, Seconds]:
    """Return the GPU time of each class of compute kernels; empty on a CPU."""
    times: dict[DetailedClass, Seconds] = defaultdict(float)
    for operator in _iter_launching_operators(events):
        callers = [caller.name for caller in _iter_callers(operator)][::-1]
        for launched in operator.kernels:
            kernel = _to_trace_event(launched.name, callers)
            # Torch also lists an annotation's range on the GPU among its kernels.
            is_kernel = launched.name not in callers and not HOST_COPY.search(launched.name)
            if is_kernel and find_collective_kind(kernel) is None:
                times[classify_traced_kernel(kernel)] += _MICROSECOND * launched.duration
    return coarsen_classes(times)


def _iter_launching_operators(events: Sequence[Any]) -> Iterator[Any]:
    """Yield the events that launched kernels, so that each kernel is listed once.

    A record of CUPTI's own overhead, such as "Command Buffer Full", inherits the id of the
    operator during which it starts, and torch 2.13 gives it that operator's kernels too. Its name
    may be "Unrecognized". Torch also merges nested operators of one name, after which the record
    has another id than the operator that holds the kernels.

    Source: torch 2.13, `autograd/profiler.py` and `_remove_dup_nodes` in `profiler_util.py`.
    """
    seen_ids = set()
    launchers = (event for event in events if event.kernels)
    for event in sorted(launchers, key=lambda each: (each.time_range.start, -each.time_range.end)):
        is_merged = any(each.kernels == event.kernels for each in _iter_callers(event.cpu_parent))
        if event.id not in seen_ids and not is_merged:
            yield event
        seen_ids.add(event.id)


def _iter_callers(event: Any) -> Iterator[Any]:
    """Yield an operator, and then those that enclose it."""
    while event is not None:
        yield event
        event = event.cpu_parent


def _is_on_gpu(event: Any) -> bool:
    return bool(event.device_type != DeviceType.CPU)


def _to_trace_event(kernel_name: str, caller_names: Sequence[str] = ()) -> TraceEvent:
    """Describe a kernel and its callers, outermost first, as the trace reader does."""
    callers = tuple(TraceEvent(name, "cpu_op", 0.0, 0.0, ("", ""), {}) for name in caller_names)
    return TraceEvent(kernel_name, "kernel", 0.0, 0.0, ("", ""), {}, callers=callers)


def _classify_gpu_event(event: Any, gpu_calls: Sequence[Any]) -> tuple[str, str]:
    """Return the stream and the kind of collective of a kernel or copy."""
    if event.is_user_annotation:  # a range around kernels, with its gaps
        return "", ""
    if HOST_COPY.search(event.name):  # for Gloo
        return "communication", ""
    if find_collective_kind(_to_trace_event(event.name)) is None:
        return "compute", ""
    calls = [
        call.name
        for call in gpu_calls
        if call.device_resource_id == event.device_resource_id
        and call.time_range.start <= event.time_range.start < call.time_range.end
    ]
    return "communication", find_collective_kind(_to_trace_event(event.name, calls)) or ""


def _classify_host_event(event: Any, device: Device) -> tuple[str, str]:
    """Return the same for an operator or a call; no stream for nested operators and waits."""
    name: str = event.name
    if name.startswith(_SERVER_PREFIX):
        return "communication", ""
    if call := BACKEND_CALL.match(name):
        # Only Gloo communicates on the host. A call of NCCL merely launches its kernel.
        is_transfer = call[1] == "gloo" and not WAIT_OPERATOR.search(name)
        return ("communication", classify_collective(call[2])) if is_transfer else ("", "")
    parent = event.cpu_parent.name if event.cpu_parent else ""
    is_top_level_op = name.startswith("aten::") and not parent.startswith("aten::")
    return "compute" if is_top_level_op and not device.is_asynchronous else "", ""
