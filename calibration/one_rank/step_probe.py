"""Measure the steps of a training loop that knows nothing of it.

The probe wraps every optimizer's `step`. There the loop pauses, reports the step that has ended,
and waits to be told how to measure the next one. The requests are the keys of `_OBSERVERS`.
"""

from __future__ import annotations

import gc
import sys
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from functools import partial, wraps
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.optim import Optimizer
from torch.utils._python_dispatch import is_traceable_wrapper_subclass
from typing_extensions import override

from rehearsal.calibration.devices import Device, get_device
from rehearsal.calibration.one_rank.result_file import Collective
from rehearsal.calibration.torch_engine.dispatch_recorder import Recorder
from rehearsal.calibration.torch_engine.errors import RunError
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.prediction.results.kernel_classes import coarsen_classes
from rehearsal.topologies.units import Seconds, parse_quantity

_MAX_COPY_BYTES = int(parse_quantity("256 MiB", "B"))
_COPY_REPEATS = 5
_LIBRARIES = ("transformers", "accelerate", "peft", "deepspeed", "torchtitan", "megatron.core")

_Observer = Generator[None, None, Any]
"""Yields until the optimizer starts, then until it has finished, and returns its findings."""


class MeasurementFinished(BaseException):
    """Ends the training loop. It is no `Exception`, because libraries catch and log those."""


class StepProbe:
    """Pauses a training loop after each optimizer step, and serves requests from a connection."""

    def __init__(self, connection: Connection, device: str) -> None:
        """Wrap the `step` of all optimizers that are created from now on."""
        self._connection, self._device = connection, device
        self._marker: Optimizer | None = None
        self._last_backward = -1
        self._is_in_step = False
        self._observer: _Observer | None = None
        # The public step hooks run inside the profiler's annotation of the optimizer.
        annotate = Optimizer.profile_hook_step
        Optimizer.profile_hook_step = staticmethod(lambda step: self._wrap(annotate(step)))

    def _wrap(self, step: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(step)
        def probed_step(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            if self._is_in_step or not self._ends_step(optimizer):
                return step(optimizer, *args, **kwargs)
            self._is_in_step = True
            if self._observer:
                next(self._observer)
            result = step(optimizer, *args, **kwargs)
            self._is_in_step = False
            self._report_and_wait()
            return result

        return probed_step

    def _ends_step(self, optimizer: Optimizer) -> bool:
        """Return whether this call is the first of its training step. A job may make several."""
        self._marker = self._marker or optimizer
        if optimizer is not self._marker:
            return False
        if "deepspeed" not in sys.modules:
            return True
        # ZeRO-3 calls the same optimizer for each sub-group, with no backward pass in between.
        previous, self._last_backward = self._last_backward, _count_backward_passes()
        return self._last_backward > previous + 1

    def _report_and_wait(self) -> None:
        device = get_device(self._device)
        findings = _finish(self._observer) if self._observer else _describe_environment(device)
        device.synchronize()
        try:
            self._connection.send(findings)
            request = self._connection.recv()
        except (EOFError, OSError):
            raise MeasurementFinished from None
        self._observer = _OBSERVERS[request](self._device)
        next(self._observer)


def _finish(observer: _Observer) -> Any:
    try:
        next(observer)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("an observer yields twice")


def _count_backward_passes() -> int:
    """Run an empty backward pass, and return its number within this process."""
    numbers = []
    with torch.enable_grad():
        leaf = torch.zeros((), requires_grad=True, device="cpu")
        leaf.register_hook(lambda _: numbers.append(torch._C._current_graph_task_id()))  # noqa: SLF001 - no public API
        leaf.backward()
    return int(numbers[0])


def _describe_environment(device: Device) -> dict[str, str]:
    modules = {name: sys.modules.get(name) for name in _LIBRARIES}
    versions = {name: getattr(module, "__version__", None) for name, module in modules.items()}
    known = {name: str(version) for name, version in versions.items() if version}
    return {"device": device.name(), **device.versions(), **known}


def _time_step(device: str) -> _Observer:
    """Return the step's wall time, and the CPU time of the thread that runs it."""
    start, thread_start = time.perf_counter(), time.thread_time()
    yield
    yield
    get_device(device).synchronize()
    return time.perf_counter() - start, time.thread_time() - thread_start


def _read_allocator(device_name: str) -> _Observer:
    """Return a GPU's peak allocated bytes in the passes and the optimizer, and reserved bytes."""
    device = get_device(device_name)
    device.reset_peak_memory()
    yield
    in_passes = device.peak_memory()
    device.reset_peak_memory()
    yield
    return in_passes, device.peak_memory(), device.peak_reserved_memory()


def _profile_kernels(device_name: str) -> _Observer:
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
    times = coarsen_classes(trace.kernel_classes_s)
    # A prediction counts copies within a GPU as element-wise kernels.
    times["elementwise"] = times.get("elementwise", 0.0) + trace.device_copies_s
    return times


class _AnyAxis(dict[str, Any]):
    """Puts every process group on one axis, as only the library knows what its groups are for."""

    @override
    def get(self, key: str, default: Any = None) -> Any:
        return "data"


class _LibraryRecorder(Recorder):
    """Counts collectives by pattern, group size and message size, and skips barriers."""

    def __init__(self) -> None:
        super().__init__(_AnyAxis())
        self.calls: Counter[tuple[str, int, int]] = Counter()

    @override
    def record_message(self, pattern: str, axis: Any, group_size: int, num_bytes: Any) -> None:
        if group_size > 1 or pattern == "send":
            self.calls[pattern, group_size, int(num_bytes)] += 1

    @override
    def _record_communication(self, *call: Any) -> None:
        with suppress(RunError):
            super()._record_communication(*call)


def _record_step(device: str) -> _Observer:
    """Return the collectives, their copies' time, and the peak tensor bytes of both phases."""
    recorder = _LibraryRecorder()
    gc.collect()
    recorder.track_tensors(list(_iter_live_tensors()))
    with recorder, recorder.track_resizes():
        yield
        in_passes, recorder.peak_bytes = recorder.peak_bytes, recorder.live_bytes
        yield
    collectives = [
        Collective(op=op, group_size=group_size, bytes=size, calls=calls)
        for (op, group_size, size), calls in sorted(recorder.calls.items())
    ]
    copy_time = sum(row.calls * _time_fake_copy(row, device) for row in collectives)
    # The replay of a CUDA graph dispatches no operators and allocates nothing.
    peaks = (in_passes, recorder.peak_bytes) if recorder.flop else None
    return collectives, copy_time, peaks


def _iter_live_tensors() -> Iterator[torch.Tensor]:
    """Yield the tensors with their own memory that Python refers to, and their gradients."""
    for candidate in gc.get_objects():
        # `isinstance` would wake the lazy modules and proxies of some libraries.
        if issubclass(type(candidate), torch.Tensor) and not isinstance(candidate, FakeTensor):
            for tensor in (candidate, candidate.grad if candidate.is_leaf else None):
                is_dense = tensor is not None and tensor.layout == torch.strided
                if is_dense and not is_traceable_wrapper_subclass(tensor):
                    yield tensor


def _time_fake_copy(collective: Collective, device: str) -> Seconds:
    """Return the time of the copy with which the fake group fills a collective's output."""
    share = 1 / collective.group_size
    written = {"all-gather": 1 - share, "reduce-scatter": share, "all-to-all": 1.0}
    num_bytes = int(written.get(collective.op, 0.0) * collective.bytes)
    if not num_bytes:
        return 0.0
    source = torch.ones(min(num_bytes, _MAX_COPY_BYTES), dtype=torch.uint8, device=device)
    copy = partial(torch.empty_like(source).copy_, source)
    fastest = min(get_device(device).measure_time(copy) for _ in range(_COPY_REPEATS))
    return fastest * num_bytes / int(source.numel())


_OBSERVERS: dict[str, Callable[[str], _Observer]] = {
    "time": _time_step,
    "allocator": _read_allocator,
    "kernels": _profile_kernels,
    "record": _record_step,
}
