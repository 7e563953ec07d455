"""Read a step's peaks, collectives and largest tensors from torch's caching allocator."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Generator, Iterable, Mapping
from itertools import accumulate
from pathlib import PurePath
from typing import Any

import torch.distributed as dist

from rehearsal.calibration.backend.private_api.torch_api import (
    record_memory_history,
    resolve_process_group,
    take_memory_snapshot,
)
from rehearsal.calibration.devices import Cuda
from rehearsal.calibration.one_rank.fake_collectives import FAKE_COLLECTIVES
from rehearsal.calibration.one_rank.memory_check import AllocatorFindings, TensorGroup

_NUM_TENSOR_GROUPS = 5
_SIGNS = {"alloc": 1, "free_requested": -1}
_PACKAGE = re.compile(r"/(?:site|dist)-packages/(\w+)/")
# Frames that allocate on behalf of their caller.
_HELPER_FRAME = re.compile(
    r"/torch/(?!distributed/fsdp/|optim/|autograd/graph)|/calibration/|/nvtx"
)

_Block = Mapping[str, Any]
"""An allocation in a snapshot, with its `size` and `frames`."""


def start_recording(*, has_trace: bool = False) -> None:
    """Keep the stack of every live block, and with `has_trace` the order of all allocations."""
    record_memory_history("all" if has_trace else "state", context="alloc", stacks="python")


def inspect_step(*, has_tensors: bool) -> Generator[None, None, AllocatorFindings]:
    """Observe one step."""
    gpu = Cuda()
    earlier_peak = gpu.peak_memory()
    reserved_peak = gpu.peak_reserved_memory()
    gpu.reset_peak_memory()
    before = take_memory_snapshot() if has_tensors else None
    start_recording(has_trace=has_tensors)
    with FAKE_COLLECTIVES.count(gpu) as counts:
        yield
        yield
    calls = Counter[tuple[str, tuple[int, ...], int]]()
    for (pattern, group_name, size), count in counts.group_calls.items():
        ranks = dist.get_process_group_ranks(resolve_process_group(group_name))
        calls[pattern, tuple(ranks), size] += count
    blocks = _find_peak_blocks(before, take_memory_snapshot()) if before else ()
    return AllocatorFindings(
        allocated_bytes=gpu.peak_memory(),
        reserved_bytes=max(reserved_peak, gpu.peak_reserved_memory()),
        num_retries=gpu.num_allocator_retries(),
        calls=calls,
        largest_tensors=_group_by_source(blocks),
        earlier_bytes=earlier_peak,
    )


def _find_peak_blocks(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterable[_Block]:
    """Replay a step's allocations up to its peak, and return the blocks that are live there."""
    live = {
        block["address"]: block
        for segment in before["segments"]
        for block in segment["blocks"]
        if block["state"] == "active_allocated"
    }
    events = [event for event in after["device_traces"][0] if event["action"] in _SIGNS]
    totals = [0, *accumulate(_SIGNS[event["action"]] * event["size"] for event in events)]
    for event in events[: totals.index(max(totals))]:
        live.pop(event["addr"], None)
        if event["action"] == "alloc":
            live[event["addr"]] = event
    return live.values()


def _group_by_source(blocks: Iterable[_Block]) -> tuple[TensorGroup, ...]:
    sizes = Counter[str]()
    counts = Counter[str]()
    for block in blocks:
        source = _describe_source(block["frames"])
        sizes[source] += block["size"]
        counts[source] += 1
    largest = sizes.most_common(_NUM_TENSOR_GROUPS)
    return tuple(TensorGroup(source, counts[source], size) for source, size in largest)


def _describe_source(frames: Iterable[Mapping[str, Any]]) -> str:
    frame = next((frame for frame in frames if not _HELPER_FRAME.search(frame["filename"])), None)
    if frame is None or frame["filename"].endswith("autograd/graph.py"):
        return "autograd's backward kernels"
    place = f"{PurePath(frame['filename']).name}:{frame['line']}"
    if package := _PACKAGE.search(frame["filename"]):
        place = f"{package[1]}, {place}"
    return f"{frame['name']} ({place})"
