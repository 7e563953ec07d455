"""Time the steps of a training loop, and add up the kernels of one more step."""

from __future__ import annotations

import json
import statistics
import time
from collections import Counter
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

from rehearsal.units import Seconds

_WARM_UP_STEPS = 2
_MIN_STEPS = 3
_MIN_DURATION: Seconds = 0.9
_GPU_CATEGORIES = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})
_MAX_KERNEL_NAME = 140  # characters; the rest is template arguments
_MICROSECOND: Seconds = 1e-6


class Stopwatch:
    """Sees the end of each step. It lets a loop warm up, times it, and then profiles one step.

    Fields:
        figures: The step times and the peak memory, once they are measured.
    """

    def __init__(self, trace: Path) -> None:
        self.figures: dict[str, float] = {}
        self._trace = trace
        self._ends: list[Seconds] = []
        self._profiler = torch.profiler.profile(record_shapes=True, acc_events=True)

    def end_step(self) -> bool:
        """Record the end of a step, and return whether the loop is to stop."""
        torch.cuda.synchronize()
        if self.figures:
            self._profiler.stop()
            self._profiler.export_chrome_trace(str(self._trace))
            return True
        self._ends.append(time.perf_counter())
        steps = [end - start for start, end in pairwise(self._ends[_WARM_UP_STEPS - 1 :])]
        if len(steps) >= _MIN_STEPS and sum(steps) >= _MIN_DURATION:
            self.figures = {
                "step_time_s": statistics.median(steps),
                "fastest_s": min(steps),
                "slowest_s": max(steps),
                "steps": len(steps),
                "memory_allocated_bytes": torch.cuda.max_memory_allocated(),
                "memory_reserved_bytes": torch.cuda.max_memory_reserved(),
            }
            self._profiler.start()
        return False


def summarize_kernels(trace: Mapping[str, Any]) -> dict[str, Any]:
    """Return the GPU's time in a profiler trace, in all and by operator, inputs and kernel."""
    events = trace["traceEvents"]
    operators = {
        event["args"].get("External id"): event for event in events if event.get("cat") == "cpu_op"
    }
    calls: Counter[tuple[str, str, str]] = Counter()
    durations: Counter[tuple[str, str, str]] = Counter()
    for event in events:
        if event.get("cat") in _GPU_CATEGORIES:
            operator = operators.get(event["args"].get("External id"), {"name": "", "args": {}})
            inputs = json.dumps(_list_inputs(operator))
            key = operator["name"], inputs, event["name"][:_MAX_KERNEL_NAME]
            calls[key] += 1
            durations[key] += event["dur"]
    rows = []
    for key, duration in durations.most_common():
        name, inputs, kernel = key
        row = {"op": name, "inputs": json.loads(inputs), "kernel": kernel}
        rows.append(row | {"calls": calls[key], "us": round(duration, 1)})
    total_time = durations.total() * _MICROSECOND
    return {"kernel_time_s": total_time, "launches": calls.total(), "kernels": rows}


def _list_inputs(operator: Mapping[str, Any]) -> list[tuple[list[int], str]]:
    """Return the shape and dtype of each tensor, except for an optimizer's lists of tensors."""
    if "foreach" in operator["name"] or "_fused_adam" in operator["name"]:
        return []
    shapes = operator["args"].get("Input Dims", [])
    dtypes = [name.removeprefix("c10::") for name in operator["args"].get("Input type", [])]
    return [(shape, dtype) for shape, dtype in zip(shapes, dtypes, strict=True) if shape]
