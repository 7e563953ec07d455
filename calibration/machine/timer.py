"""Time functions with the CPU thread clock or with CUDA events.

On a CPU, thread time excludes other programs, although they still disturb the caches. Functions are
timed round-robin, and their outputs stay alive until the round ends, as in a training step. A
function that is simply repeated finds its weights, code and output buffer in the cache, and takes
little more than half as long.

On a GPU, events are recorded behind a sleep kernel, so that all launches are queued before the
first runs. Launch time is measured separately. The L2 cache is flushed before each call, and the
time of the flush is subtracted.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

import torch

from rehearsal.calibration.devices import get_device
from rehearsal.calibration.machine.core_speed import CoreSpeed
from rehearsal.units import Ratio, Seconds

BenchmarkFn = Callable[[], object]
_TimeOnce = Callable[[BenchmarkFn, list[object]], tuple[Seconds, Seconds]]
_MAX_QUEUED_CALLS = 50  # the driver queues about a thousand launches
_TARGET_BATCH_TIME: Seconds = 5e-3  # for back-to-back calls
_FLUSH_LAUNCH_TIME: Seconds = 50e-6
_LAUNCH_MARGIN: Ratio = 2.0  # the sleep of the GPU over the expected time of the launches
_MAX_ATTEMPTS = 3  # a call that waits for the GPU is never queued in time
_MIN_TIME: Seconds = 1e-8  # for a call that launches no kernel
_MIN_REPETITIONS = 3
_SPEED_SAMPLE_INTERVAL: Seconds = 20e-3


class CallTiming(NamedTuple):
    """The measured times of one function.

    Fields:
        device_time: Median time on the device [s].
        host_time: Median launch time; equals `device_time` on a CPU [s].
        spread: Half the interquartile range, relative to the median.
    """

    device_time: Seconds
    host_time: Seconds
    spread: Ratio


class BenchmarkTimer(NamedTuple):
    """Times functions on a device.

    Fields:
        repetitions: The number of samples per function, if time allows.
        time_limit: Per function. At least three repetitions run regardless [s].
        core_speed: If given, CPU times are converted to its initial speed.
    """

    device: str = "cpu"
    repetitions: int = 11
    time_limit: Seconds = 0.03
    core_speed: CoreSpeed | None = None

    def measure(self, fns: Sequence[BenchmarkFn]) -> list[CallTiming]:
        """Warm up the functions, then return the timing of each."""
        for fn in fns:
            fn()
        is_gpu = get_device(self.device).is_asynchronous
        time_once: _TimeOnce = (
            partial(_time_on_gpu, self.device)
            if is_gpu
            else partial(_time_on_cpu, _clock_overhead())
        )
        if self.core_speed:
            time_once = _correct_for_drift(time_once, self.core_speed)
        rounds: list[list[tuple[Seconds, Seconds]]] = []
        start = time.monotonic()
        total_limit = self.time_limit * len(fns)
        while len(rounds) < self.repetitions:
            if len(rounds) >= _MIN_REPETITIONS and time.monotonic() - start > total_limit:
                break
            # Keeping the outputs alive stops the allocator from reusing cached buffers.
            outputs: list[object] = []
            rounds.append([time_once(fn, outputs) for fn in fns])
        return [_summarize_samples(samples) for samples in zip(*rounds, strict=True)]


def _correct_for_drift(time_once: _TimeOnce, core_speed: CoreSpeed) -> _TimeOnce:
    """Return a timing function that divides by the core's slowdown of the moment."""
    slowdown = 1.0
    next_sample = 0.0

    def time_corrected(fn: BenchmarkFn, outputs: list[object]) -> tuple[Seconds, Seconds]:
        nonlocal slowdown, next_sample
        if time.monotonic() >= next_sample:
            slowdown = core_speed.sample()
            next_sample = time.monotonic() + _SPEED_SAMPLE_INTERVAL
        device_time, host_time = time_once(fn, outputs)
        return device_time / slowdown, host_time / slowdown

    return time_corrected


def _summarize_samples(samples: Sequence[tuple[Seconds, Seconds]]) -> CallTiming:
    device_times, host_times = zip(*samples, strict=True)
    return CallTiming(
        statistics.median(device_times),
        statistics.median(host_times),
        relative_spread(device_times),
    )


def relative_spread(times: Sequence[Seconds]) -> Ratio:
    """Return half the interquartile range, relative to the median."""
    ordered = sorted(times)
    quarter = len(ordered) // 4
    middle_half = ordered[quarter : len(ordered) - quarter]
    return (middle_half[-1] - middle_half[0]) / 2 / statistics.median(ordered)


def _time_on_cpu(
    clock_overhead: Seconds, fn: BenchmarkFn, outputs: list[object]
) -> tuple[Seconds, Seconds]:
    """Return a call's thread time as both its device time and its host time."""
    start = time.thread_time()
    outputs.append(fn())
    elapsed = max(time.thread_time() - start - clock_overhead, _MIN_TIME)
    return elapsed, elapsed


def _clock_overhead() -> Seconds:
    """Return the time that reading the clock takes."""
    readings = []
    for _ in range(100):
        start = time.thread_time()
        readings.append(time.thread_time() - start)
    return statistics.median(readings)


def _time_on_gpu(device: str, fn: BenchmarkFn, _: list[object]) -> tuple[Seconds, Seconds]:
    """Return a call's GPU time with a cold L2 cache, and its launch time."""
    single_call_time, host_time = _time_calls(device, fn, 1, 0.0)
    num_calls = min(_MAX_QUEUED_CALLS, max(1, round(_TARGET_BATCH_TIME / single_call_time)))
    time_with_flush, host_time = _time_queued_calls(device, fn, num_calls, host_time)
    # `list` serves as a no-op.
    flush_time = _time_queued_calls(device, list, num_calls, 0.0)[0]
    return max(time_with_flush - flush_time, _MIN_TIME), host_time


def _time_queued_calls(
    device: str, fn: BenchmarkFn, num_calls: int, host_time: Seconds
) -> tuple[Seconds, Seconds]:
    """Return the device and host time per call, with all calls queued in advance.

    If the GPU woke before the last launch, it may have waited for the host, so the calls are timed
    again behind a longer sleep. A backward call can take half a millisecond to launch.
    """
    device_time = 0.0
    for _ in range(_MAX_ATTEMPTS):
        allowed_time = _LAUNCH_MARGIN * host_time + _FLUSH_LAUNCH_TIME
        device_time, host_time = _time_calls(device, fn, num_calls, allowed_time * num_calls)
        if host_time + _FLUSH_LAUNCH_TIME / _LAUNCH_MARGIN <= allowed_time:
            break
    return device_time, host_time


def _time_calls(
    device: str, fn: BenchmarkFn, num_calls: int, delay: Seconds
) -> tuple[Seconds, Seconds]:
    """Return the elapsed time and the host time per call, behind a sleep of the GPU."""
    host_times: list[Seconds] = []
    flush_cache = _cache_flush_buffer(device).zero_

    def launch() -> None:
        for _ in range(num_calls):
            flush_cache()
            start = time.perf_counter()
            fn()
            host_times.append(time.perf_counter() - start)

    elapsed = get_device(device).measure_time(launch, delay=delay)
    return elapsed / num_calls, statistics.fmean(host_times)


@cache
def _cache_flush_buffer(device: str) -> torch.Tensor:
    size = 2 * int(get_device(device).cache_size())
    return torch.empty(size, dtype=torch.int8, device=device)
