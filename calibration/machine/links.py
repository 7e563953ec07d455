"""Links as two processes of this machine find them: gloo over loopback, or NCCL.

Every collective is timed by itself, as libraries do not run textbook algorithms. The
constants of the link are fitted to the all-reduce and to messages from one to the
other; what further collectives give is kept row by row.
"""

from __future__ import annotations

import multiprocessing
import os
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from rehearsal.calibration.fitting.links import LinkProblem, fit_links
from rehearsal.calibration.machine.sweep import Say
from rehearsal.calibration.torch_engine.processes.slots import Slot
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.process.child_process import deaf_children, run_as_child
from rehearsal.topologies.units import Seconds, format_quantity, parse_quantity

SIZES = tuple(
    int(parse_quantity(each, "B")) for each in ("1 KiB", "64 KiB", "1 MiB", "16 MiB")
)
PATTERNS = ("send", "all-reduce", "all-gather", "reduce-scatter")
_REPETITIONS = 9
_LIMIT: Seconds = 120.0
_FAREWELL: Seconds = 5.0
_DIGITS = 4
_BOUNDS = {
    "efficiency": ["0.001", "1"],
    "start": ["1 us", "5 ms"],
    "hop": ["1 us", "5 ms"],
}


class Row(NamedTuple):
    """One collective of two ranks.

    Fields:
        backend: of torch.distributed.
        pattern: what was done.
        size: of the message, in NCCL's convention [B].
        time: median, of the slower rank [s].
    """

    backend: str
    pattern: str
    size: int
    time: Seconds


class Links(NamedTuple):
    """What was found.

    Fields:
        fits: constants by link, as a profile file has them.
        rows: measurements, as a profile file has them.
    """

    fits: Mapping[str, Mapping[str, str]]
    rows: Sequence[Mapping[str, Any]]


def measured_links(device: str, say: Say) -> Links:
    """Constants of loopback from an exchange of two processes."""
    rows = exchanged(device)
    say(f"links: {len(rows)} transfer sizes between two processes")
    fit = {"loopback": fitted(rows)}
    shown = [
        {
            "backend": row.backend,
            "pattern": row.pattern,
            "ranks": 2,
            "size": f"{row.size} B",
            "time": format_quantity(row.time, "s", _DIGITS),
        }
        for row in rows
    ]
    return Links(fit, shown)


def exchanged(device: str, sizes: Sequence[int] = SIZES) -> list[Row]:
    """Times of every pattern and size, between two new processes."""
    # A TCPStore would listen on all interfaces, whatever host it is given.
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        return _exchanged(str(Path(folder, "store")), device, sizes)


def _exchanged(store: str, device: str, sizes: Sequence[int]) -> list[Row]:
    context = multiprocessing.get_context("spawn")
    with deaf_children():
        answers = context.Queue()  # whose tracker is a process too
    ranks = [
        context.Process(
            target=run_as_child,
            args=(__name__, "_rank", rank, store, device, tuple(sizes), answers),
            daemon=True,
        )
        for rank in range(2)
    ]
    try:
        with deaf_children():
            for process in ranks:
                process.start()
        first, second = (answers.get(timeout=_LIMIT) for _ in ranks)
        for process in ranks:
            process.join(_FAREWELL)
    finally:
        for process in ranks:
            if process.is_alive():
                process.kill()
    slower = zip(first, second, strict=True)
    return [
        Row(row_a[0], row_a[1], row_a[2], max(row_a[3], row_b[3]))
        for row_a, row_b in slower
    ]


def _rank(
    rank: int, path: str, device: str, sizes: Sequence[int], answers: Any
) -> None:
    """Time all exchanges as one of the two, and answer."""
    torch.set_num_threads(1)
    os.environ.update(Slot().variables())  # else gloo binds the host name's address
    store = dist.FileStore(path, 2)
    # Two ranks on one card cannot use NCCL, so that gloo carries CUDA tensors too.
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    answers.put(
        [
            ("gloo", pattern, size, _timed(_call(pattern, size, rank, device)))
            for pattern in PATTERNS
            for size in sizes
        ]
    )
    dist.barrier()
    dist.destroy_process_group()


def _timed(call: Callable[[], object]) -> Seconds:
    """Median time of a call that both ranks begin together [s]."""
    times = []
    for number in range(_REPETITIONS + 2):
        dist.barrier()
        begin = time.perf_counter()
        call()
        if number > 1:
            times.append(time.perf_counter() - begin)
    return statistics.median(times)


def _gather(full: torch.Tensor, half: torch.Tensor) -> None:
    """Gather by torch's name for it, which changes."""
    getattr(dist, "all_gather_single", dist.all_gather_into_tensor)(full, half)


def _scatter(half: torch.Tensor, full: torch.Tensor) -> None:
    getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)(half, full)


def _call(pattern: str, size: int, rank: int, device: str) -> Callable[[], object]:
    """One exchange as a call."""
    full = torch.zeros(size // 4, device=device)
    half = torch.zeros(size // 8, device=device)
    match pattern:
        case "all-reduce":
            return lambda: dist.all_reduce(full)
        case "all-gather":
            return lambda: _gather(full, half)
        case "reduce-scatter":
            return lambda: _scatter(half, full)
    if rank:
        return lambda: dist.recv(full, 0)
    return lambda: dist.send(full, 1)


def fitted(rows: Sequence[Row]) -> dict[str, str]:
    """A link's constants: collectives by the all-reduce, transfers by sends."""
    sums = [row for row in rows if row.pattern == "all-reduce"]
    smallest = min((row for row in rows if row.pattern == "send"), key=lambda r: r.size)
    transfer = format_quantity(smallest.time, "s", _DIGITS)
    first = {
        "efficiency": "0.3",
        "start": "50 us",
        "hop": "50 us",
        "transfer": transfer,
    }
    table = {
        "base": "generic",
        "basis": "a send and receive between two processes",
        "links": {"loopback": first},
        "bounds": {f"links.loopback.{name}": given for name, given in _BOUNDS.items()},
    }
    plans = tuple(_plan(row.size) for row in sums)
    problem = LinkProblem("loopback", table, plans, np.array([r.time for r in sums]))
    filled = problem.filled(fit_links(problem), _DIGITS)
    constants: dict[str, str] = filled["links"]["loopback"]
    return constants


def _plan(size: int) -> CollectivePlan:
    return CollectivePlan.from_mapping(
        {
            "collective": {"pattern": "all-reduce", "size": f"{size} B"},
            "cluster": {
                "device": "v100-sxm2-16gb",  # of which nothing enters
                "devices_per_node": 2,
                "fabric": "loopback",
            },
        }
    )
