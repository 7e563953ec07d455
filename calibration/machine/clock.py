"""How long something takes: on this thread's own clock, or on a GPU's.

On a CPU the clock counts the time that this thread computes, so that other programs on
the machine do not count, though they do disturb the caches. Calls are timed one by one
and in turn, each after all others, and what they put out is kept until the last has
run, as in a training step. One that runs again and again finds its weights, its code
and the very place of its output in the caches, and takes little more than half as long.

On a GPU events are recorded behind a kernel that only waits, so that the host has
issued all before the first begins; and the host is timed by itself. The L2 cache is
overwritten before each call, and the time of doing only that is subtracted.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

import torch

from rehearsal.calibration.devices import device_of
from rehearsal.topologies.units import Ratio, Seconds

Function = Callable[[], object]
_MOST_CALLS = 50  # on a GPU in a row; the driver holds about a thousand launches
_LONG: Seconds = 5e-3  # of calls in a row
_ISSUING: Seconds = 200e-6  # of a call at most: the GPU waits until all are issued
_SHORTEST: Seconds = 1e-8  # of a call that launches no kernel
_FEWEST = 3


class Timing(NamedTuple):
    """What was measured.

    Fields:
        time: median, on the device [s].
        host: median, of issuing it; all of it where the host computes [s].
        spread: half the range of the middle half, over the median [1].
    """

    time: Seconds
    host: Seconds
    spread: Ratio


class Clock(NamedTuple):
    """How patiently something is timed.

    Fields:
        device: `cpu` or `cuda`.
        repetitions: of which the median is taken, if there is time [1].
        most: after which no further repetition begins, but three are made [s].
    """

    device: str = "cpu"
    repetitions: int = 11
    most: Seconds = 0.03

    def time(self, functions: Sequence[Function]) -> list[Timing]:
        """Time of each call, once it is warm."""
        for function in functions:
            function()
        is_gpu = device_of(self.device).is_asynchronous
        once = partial(_on_gpu, self.device) if is_gpu else _on_thread
        rounds: list[list[tuple[Seconds, Seconds]]] = []
        begin, most = time.monotonic(), self.most * len(functions)
        while len(rounds) < self.repetitions:
            if len(rounds) >= _FEWEST and time.monotonic() - begin > most:
                break
            outputs: list[object] = []
            rounds.append([once(function, outputs) for function in functions])
        return [_timing(of_function) for of_function in zip(*rounds, strict=True)]


def _timing(repetitions: Sequence[tuple[Seconds, Seconds]]) -> Timing:
    times, hosts = zip(*repetitions, strict=True)
    return Timing(statistics.median(times), statistics.median(hosts), spread(times))


def spread(times: Sequence[Seconds]) -> Ratio:
    """Half the range of the middle half, over the median [1]."""
    ordered = sorted(times)
    quarter = len(ordered) // 4
    inner = ordered[quarter : len(ordered) - quarter]
    return (inner[-1] - inner[0]) / 2 / statistics.median(ordered)


def _on_thread(function: Function, outputs: list[object]) -> tuple[Seconds, Seconds]:
    """Time of a call twice: the host is the device."""
    begin = time.thread_time()
    outputs.append(function())
    took = max(time.thread_time() - begin - _own_time(), _SHORTEST)
    return took, took


@cache
def _own_time() -> Seconds:
    """Time of reading the clock."""
    readings = []
    for _ in range(100):
        begin = time.thread_time()
        readings.append(time.thread_time() - begin)
    return statistics.median(readings)


def _on_gpu(device: str, function: Function, _: list[object]) -> tuple[Seconds, Seconds]:
    """Time of a call on the GPU with a cold cache, and that of issuing it."""
    once = _in_a_row(device, function, 1)[0]
    calls = min(_MOST_CALLS, max(1, round(_LONG / once)))
    both, host = _in_a_row(device, function, calls)
    eviction = _in_a_row(device, list, calls)[0]
    return max(both - eviction, _SHORTEST), host


def _in_a_row(device: str, function: Function, calls: int) -> tuple[Seconds, Seconds]:
    """Times of one of several calls that the GPU finds already issued."""
    hosts: list[Seconds] = []
    evict = _cache_filler(device).zero_

    def launch() -> None:
        for _ in range(calls):
            evict()
            begin = time.perf_counter()
            function()
            hosts.append(time.perf_counter() - begin)

    took = device_of(device).timed(launch, delay=_ISSUING * calls)
    return took / calls, statistics.fmean(hosts)


@cache
def _cache_filler(device: str) -> torch.Tensor:
    size = 2 * int(device_of(device).cache_size())
    return torch.empty(size, dtype=torch.int8, device=device)
