"""The observations of a one-rank job. Each watches one training step."""

from __future__ import annotations

import gc
import time
from collections.abc import Generator, Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from typing_extensions import override

from rehearsal.calibration.backend.errors import NO_GPU_KERNELS, ExecutionError
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.private_api.torch_api import (
    FakeTensor,
    dynamo_counters,
    is_wrapper_subclass,
)
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.one_rank.allocator_history import inspect_step
from rehearsal.calibration.one_rank.fake_collectives import FAKE_COLLECTIVES, CollectiveCounts
from rehearsal.calibration.one_rank.memory_check import AllocatorRequest
from rehearsal.calibration.one_rank.result_file import Collective, Observation
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.prediction.results.kernel_classes import coarsen_classes
from rehearsal.units import Seconds, parse_quantity

_MAX_COPY_BYTES = int(parse_quantity("256 MiB", "B"))
_COPY_REPEATS = 5
_LAUNCH_DELAY = parse_quantity("1 ms", "s")

Observer = Generator[None, None, Any]
"""Yields until the optimizer starts, then until it has finished, and returns its findings.

Except for a step's time, the findings are fields of `MeasuredDepth`.
"""


class Observers:
    """The observers of one process.

    The replay of a CUDA graph neither allocates memory nor dispatches collectives. Libraries run a
    few eager steps before they capture, so one of those stands in for it.
    """

    def __init__(self, device: str) -> None:
        self._device_name = device
        self._device = get_device(device)
        self._eager_step: tuple[dict[str, Any], CollectiveCounts] | None = None

    def start(self, observation: Observation | AllocatorRequest) -> Observer:
        """Return the observer of the next step. The first step is a warm-up without findings."""
        if isinstance(observation, AllocatorRequest):
            return inspect_step(has_tensors=observation.has_tensors)
        if self._eager_step is None:
            return self._record_eager_step()
        match observation:
            case "time":
                return _time_step(self._device_name)
            case "memory":
                return _track_tensors() if self._device_name == "cpu" else self._read_allocator()
            case "collectives":
                return self._count_collectives()
            case "kernels":
                return _profile_kernels(self._device_name)

    def _record_eager_step(self) -> Observer:
        peaks: dict[str, Any] = {}
        with FAKE_COLLECTIVES.count(self._device) as counts:
            self._eager_step = peaks, counts
            peaks |= yield from self._read_peaks()

    def _read_peaks(self) -> Observer:
        """Return the peak allocated bytes in the passes and the optimizer, and reserved bytes."""
        device = self._device
        device.reset_peak_memory()
        yield
        in_passes = device.peak_memory()
        reserved = device.peak_reserved_memory()
        device.reset_peak_memory()
        yield
        return {
            "passes_peak_bytes": in_passes,
            "optimizer_peak_bytes": device.peak_memory(),
            "reserved_bytes": max(reserved or 0.0, device.peak_reserved_memory() or 0.0),
        }

    def _read_allocator(self) -> Observer:
        peaks = yield from self._read_peaks()
        if self._eager_step and self._device.has_graphs():
            return self._eager_step[0] | {"reserved_bytes": peaks["reserved_bytes"]}
        return peaks

    def _count_collectives(self) -> Observer:
        """Return the collectives, and the time of the copies that fill their outputs."""
        with FAKE_COLLECTIVES.count(self._device) as step_counts:
            yield
            yield
        counts = step_counts
        if self._eager_step and self._device.has_graphs():
            counts = self._eager_step[1]
        copy_times = {False: 0.0, True: 0.0}
        for (num_bytes, is_on_side_stream), calls in counts.copies.items():
            copy_times[is_on_side_stream] += calls * _time_copy(num_bytes, self._device_name)
        if self._device.is_mock():  # its made-up times could exceed the step's wall time
            copy_times = dict.fromkeys(copy_times, 0.0)
        return {
            "collectives": [
                Collective(op=op, group_size=group_size, bytes=size, calls=calls)
                for (op, group_size, size), calls in sorted(counts.calls.items())
            ],
            "collective_copies_s": sum(copy_times.values()),
            "side_stream_copies_s": copy_times[True],
        }


def _time_step(device: str) -> Observer:
    """Return the step's wall time, and the CPU time of the thread that runs it."""
    start = time.perf_counter()
    thread_start = time.thread_time()
    yield
    yield
    get_device(device).synchronize()
    return time.perf_counter() - start, time.thread_time() - thread_start


class _TensorTracker(Recorder):
    """Counts only live tensors, as the library's process groups have no known axes."""

    @override
    def _record_communication(self, *call: Any) -> None:
        pass


def _track_tensors() -> Observer:
    """Return the peak bytes of a CPU's live tensors in the passes and the optimizer."""
    # Under a dispatch mode, compiled code either fails or falls back to eager kernels.
    if dynamo_counters["stats"]["unique_graphs"]:
        raise ExecutionError("the tensors of compiled code can be measured only on a GPU")
    tracker = _TensorTracker({})
    gc.collect()
    tracker.track_tensors(list(_iter_live_tensors()))
    with tracker, tracker.track_resizes():
        yield
        in_passes = tracker.peak_bytes
        tracker.restart()
        yield
    return {"passes_peak_bytes": in_passes, "optimizer_peak_bytes": tracker.peak_bytes}


def _iter_live_tensors() -> Iterator[torch.Tensor]:
    """Yield the tensors with their own memory that Python refers to, and their gradients."""
    for candidate in gc.get_objects():
        # `isinstance` would wake the lazy modules and proxies of some libraries.
        if issubclass(type(candidate), torch.Tensor) and not isinstance(candidate, FakeTensor):
            for tensor in (candidate, candidate.grad if candidate.is_leaf else None):
                is_dense = tensor is not None and tensor.layout == torch.strided
                if is_dense and not is_wrapper_subclass(tensor):
                    yield tensor


def _time_copy(num_bytes: int, device: str) -> Seconds:
    source = torch.ones(min(num_bytes, _MAX_COPY_BYTES), dtype=torch.uint8, device=device)
    copy = partial(torch.empty_like(source).copy_, source)
    measure = partial(get_device(device).measure_time, copy, delay=_LAUNCH_DELAY)
    return min(measure() for _ in range(_COPY_REPEATS)) * num_bytes / int(source.numel())


def _profile_kernels(device_name: str) -> Observer:
    """Return the kernel time of each class, from a profiler trace."""
    device = get_device(device_name)
    with (
        torch.profiler.profile(activities=device.activities) as profiler,
        torch.profiler.record_function("ProfilerStep#0"),
    ):
        yield
        yield
        device.synchronize()
    with TemporaryDirectory() as folder:
        path = Path(folder, "trace.json")
        profiler.export_chrome_trace(str(path))
        trace = read_trace(path)
    if device.is_asynchronous and not trace.device.is_gpu:  # its classes are host operators
        raise ExecutionError(NO_GPU_KERNELS)
    if not trace.kernel_classes_s:
        raise ExecutionError("; ".join(trace.notes) or "the trace has no kernels")
    times = coarsen_classes(trace.kernel_classes_s)
    # A prediction counts copies within a GPU as element-wise kernels.
    times["elementwise"] = times.get("elementwise", 0.0) + trace.device_copies_s
    return {"kernels_s": times}
