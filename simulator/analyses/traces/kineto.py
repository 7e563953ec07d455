"""Parse one process's PyTorch profiler (Kineto) trace.

On a GPU, kernels are compute or communication, and copies are counted apart. On a CPU, operators
are compute and backend events such as `gloo:all_reduce` are communication.

No text of the trace is kept except the GPU's name, because traces contain user names, host names
and paths.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from math import inf
from typing import Any

from rehearsal.simulator.analyses.traces.interval_union import IntervalUnion
from rehearsal.simulator.analyses.traces.kernel_names import (
    BACKEND_CALL,
    HOST_COPY,
    OPTIMIZER_ANNOTATION,
    WAIT_OPERATOR,
    classify_traced_kernel,
    find_collective_argument,
    find_collective_kind,
    is_backward,
)
from rehearsal.simulator.analyses.traces.kineto_events import KinetoEvents, TraceEvent, link_events
from rehearsal.simulator.analyses.traces.rank_trace import RankTrace, TracedCollective, TracedKernel
from rehearsal.simulator.analyses.traces.step_window import (
    STEP_MARKER,
    StepWindow,
    find_step_window,
)
from rehearsal.simulator.analyses.traces.traced_step import (
    InvalidTraceError,
    TracedDevice,
    TracedStep,
    classify_collective,
)
from rehearsal.simulator.prediction.results.kernel_classes import SPLIT_CLASSES
from rehearsal.units import Seconds, format_quantity, parse_quantity

_NON_COMPUTE_OPERATOR = re.compile(
    rf"(?:gloo|nccl|mpi|ucc|c10d|record_param_comms)\b|{STEP_MARKER}|enumerate\(DataLoader\)"
)
_DATA_LOADER = "enumerate(DataLoader)"
_DEVICE_NAME = re.compile(r"[\w ()+-]{1,60}", re.ASCII)
_MAX_LOST_SHARE = 0.02  # of all kernels; launches of empty grids and graph captures have none
_MAX_HIDDEN_SHARE = 0.1  # of the step
_MAX_QUEUE_GAP: Seconds = parse_quantity("200 us", "s")  # queued kernels start within microseconds

_SplitWork = tuple[list[TraceEvent], list[TracedCollective]]


def read_kineto_trace(
    document: Mapping[str, Any], raw_events: Sequence[Mapping[str, Any]], num_steps: int | None
) -> RankTrace:
    """Return the kernels and collectives of a Kineto trace's profiled steps.

    Args:
        document: The top-level JSON object of the trace.
        raw_events: Its complete (`X`) events.
        num_steps: The step count, for a trace without step markers.

    Raises:
        InvalidTraceError: The trace has no compute events, or lacks all kernels of a GPU job.
    """
    events = link_events(raw_events)
    info = document.get("distributedInfo")
    info = info if isinstance(info, Mapping) else {}
    rank = _get_int(info, "rank")
    world_size = _get_int(info, "world_size")
    has_kernels = any(event.category == "kernel" for event in events.gpu)
    if not has_kernels and (events.gpu or events.lost_launches or any(_iter_nccl_calls(events))):
        raise InvalidTraceError(
            "comes from a GPU job, but has no GPU kernels",
            "record it with ProfilerActivity.CUDA, and look for CUPTI errors in the job's log",
        )
    work = events.gpu or [event for event in events.host if _is_cpu_work(event)]
    if not any(event.category in {"kernel", "cpu_op"} for event in work):
        raise InvalidTraceError("has no kernel or operator events; was the profiler active?", "")
    window = find_step_window(events, work, num_steps)
    compute, collectives = (_split_gpu_work if has_kernels else _split_cpu_work)(work, window)
    gap = _describe_missing_kernels(events, window, collectives, world_size) if has_kernels else ""
    notes = list(window.notes)
    if gap:
        notes.append(f"kernels are missing from the trace: {gap}. Only the step time is known")
    if events.num_gpus > 1:
        notes.append(f"the process used {events.num_gpus} GPUs; only the busiest was read")
    facts = TracedStep(
        source="PyTorch profiler" if rank is None else f"PyTorch profiler, rank {rank}",
        num_steps=window.num_steps,
        step_time_s=0.0,
        has_step_count=window.is_counted,
        is_profiled=True,
        world_size=world_size,
        device=_read_device(document, work[0]) if has_kernels else TracedDevice(is_gpu=False),
        notes=tuple(notes),
    )
    loading, updating = (
        [event.interval for event in events.host if event.name.startswith(prefix)]
        for prefix in (_DATA_LOADER, OPTIMIZER_ANNOTATION)
    )
    copies = [event for event in events.gpu if event.category != "kernel"]
    device_copies = [copy for copy in copies if not HOST_COPY.search(copy.name)]
    kernels = list(_classify(compute if has_kernels else filter(_is_outermost, compute), window))
    # Copies that an operator such as attention launches are part of its work.
    kernels += (c for c in _classify(device_copies, window) if c.kernel_class != "elementwise")
    return RankTrace(
        facts=facts,
        start=window.start,
        end=window.end,
        rank=rank,
        compute=IntervalUnion(event.interval for event in compute),
        collectives=collectives,
        kernels=kernels,
        device_copies=[copy.interval for copy in device_copies],
        host_copies=[copy.interval for copy in copies if HOST_COPY.search(copy.name)],
        loading=loading,
        updating=updating,
        is_complete=not gap,
    )


def _get_int(table: Mapping[str, Any], key: str) -> int | None:
    value = table.get(key)
    return value if isinstance(value, int) else None


def _split_gpu_work(work: Sequence[TraceEvent], window: StepWindow) -> _SplitWork:
    """Return the compute kernels and the collectives, without copies."""
    compute = []
    collectives = []
    for kernel in (event for event in work if event.category == "kernel"):
        if (kind := find_collective_kind(kernel)) is None:
            compute.append(kernel)
            continue
        group = find_collective_argument(kernel, "Process Group Name")
        size = find_collective_argument(kernel, "Group size")
        collectives.append(
            TracedCollective(
                kind,
                kernel.interval,
                window.find_step(kernel),
                str(group or ""),
                size if isinstance(size, int) else None,
            )
        )
    return compute, collectives


def _classify(kernels: Iterable[TraceEvent], window: StepWindow) -> Iterator[TracedKernel]:
    """Yield the kernels of the profiled steps with their classes."""
    for kernel in kernels:
        if window.find_step(kernel) is not None:
            name = classify_traced_kernel(kernel)
            yield TracedKernel(name, kernel.interval, name in SPLIT_CLASSES and is_backward(kernel))


def _is_cpu_work(event: TraceEvent) -> bool:
    if BACKEND_CALL.match(event.name):
        return not WAIT_OPERATOR.search(event.name)
    is_loading = any(caller.name.startswith(_DATA_LOADER) for caller in event.callers)
    return event.category == "cpu_op" and not (
        is_loading or _NON_COMPUTE_OPERATOR.match(event.name)
    )


def _split_cpu_work(work: Sequence[TraceEvent], window: StepWindow) -> _SplitWork:
    """Return the operators and the collectives."""
    operators = []
    collectives = []
    for event in work:
        if call := BACKEND_CALL.match(event.name):
            kind = classify_collective(call[2])
            collectives.append(TracedCollective(kind, event.interval, window.find_step(event)))
        else:
            operators.append(event)
    return operators, collectives


def _is_outermost(operator: TraceEvent) -> bool:
    """Return whether an event is an ATen operator that no other one has called."""
    is_nested = any(caller.name.startswith("aten::") for caller in operator.callers)
    return operator.name.startswith("aten::") and not is_nested


def _iter_nccl_calls(events: KinetoEvents) -> Iterator[tuple[str, TraceEvent]]:
    for event in events.host:
        if (call := BACKEND_CALL.match(event.name)) and call[1] == "nccl":
            yield classify_collective(call[2]), event


def _describe_missing_kernels(
    events: KinetoEvents,
    window: StepWindow,
    collectives: Iterable[TracedCollective],
    world_size: int | None,
) -> str:
    """Describe the first sign that the trace lacks kernels; empty if there is none."""
    recorded_kinds = {collective.kind for collective in collectives}
    if "send" in recorded_kinds:  # NCCL builds these from sends
        recorded_kinds |= {"all-to-all", "gather", "scatter"}
    lost_calls = Counter(
        kind
        for kind, call in _iter_nccl_calls(events)
        if kind not in {*recorded_kinds, "other", "barrier"}
        and window.find_step(call) is not None
        # A group of one rank needs no kernel.
        and (find_collective_argument(call, "Group size") or world_size or 1) != 1
    )
    if lost_calls and "other" not in recorded_kinds:
        calls_text = " and ".join(f"{count} {kind}" for kind, count in lost_calls.items())
        return f"{calls_text} calls have none"
    num_lost = sum(window.find_step(launch) is not None for launch in events.lost_launches)
    if num_lost > _MAX_LOST_SHARE * len(events.gpu):
        return f"{num_lost:,} of its launches have none"
    hidden_time = _measure_hidden_work(events.gpu, window)
    if hidden_time > _MAX_HIDDEN_SHARE * (window.end - window.start):
        time_text = format_quantity(hidden_time / window.num_steps, "s", 3)
        return f"for {time_text} per step it shows nothing, while launched kernels wait for the GPU"
    return ""


def _measure_hidden_work(gpu: Sequence[TraceEvent], window: StepWindow) -> Seconds:
    """Return how long launched kernels wait although the trace shows an idle GPU.

    They then wait for kernels that the profiler lost, or for another process.
    """
    launches = [inf if e.launch_time in {None, -inf} else e.launch_time or 0.0 for e in gpu]
    # The GPU's clock can be ahead of the host's by a constant.
    offset = max(
        min((e.start - t for e, t in zip(gpu, launches, strict=True) if t < inf), default=0), 0
    )
    first_pending = reversed(list(accumulate(reversed(launches), min)))
    hidden_time = 0.0
    busy_until = window.start
    for event, launch_time in zip(gpu, first_pending, strict=True):
        gap = min(event.start, window.end) - max(busy_until, launch_time + offset)
        hidden_time += gap if gap > _MAX_QUEUE_GAP else 0.0
        busy_until = max(busy_until, event.end)
    return hidden_time


def _read_device(document: Mapping[str, Any], kernel: TraceEvent) -> TracedDevice:
    """Return the properties of the GPU that ran `kernel`, as far as the trace states them."""
    listed = document.get("deviceProperties")
    gpus = [gpu for gpu in listed if isinstance(gpu, Mapping)] if isinstance(listed, list) else []
    if not gpus:
        return TracedDevice(is_gpu=True)
    gpu = next((gpu for gpu in gpus if str(gpu.get("id")) == kernel.thread[0]), gpus[0])
    name = _DEVICE_NAME.match(str(gpu.get("name", "")))
    return TracedDevice(
        is_gpu=True,
        name=name[0].strip() if name else "",
        num_sms=_get_int(gpu, "numSms"),
        memory_bytes=_get_int(gpu, "totalGlobalMem"),
    )
