"""SimGrid's side of a ring all-reduce: its input, and its run."""

from __future__ import annotations

import subprocess
from pathlib import Path

from measuring import Sample

from rehearsal.topologies.graphs.wiring import Wiring

MODEL = ("network/model:CM02", "network/crosstraffic:0", "network/TCP-gamma:0")
PRECISION = ("maxmin/precision:1e-9", "surf/precision:1e-12")


def written(router: Wiring, ranks: int) -> str:
    """Write a network, and the route of each host to the next, as the referee reads it.

    Args:
        router: with one path for each pair.
        ranks: hosts from the first on [1].
    """
    network = router.network
    lines = [f"{network.num_links} {ranks}"]
    for width, delay in zip(network.bandwidth, network.latency, strict=True):
        lines.append(f"{float(width)!r} {float(delay)!r}")
    found = router.routes([(rank, (rank + 1) % ranks) for rank in range(ranks)])
    for rank in range(ranks):
        route = found.of(rank)[0].tolist()
        lines.append(" ".join(map(str, [len(route), *route])))
    return "\n".join(lines)


def referee_run(referee: Path, network: str, size: float, times: dict[str, float]) -> Sample:
    """Run SimGrid's side; the sample is the CPU time of its run without the start.

    Args:
        referee: the program compiled from `simgrid_ring.cpp`.
        network: as `written`.
        size: of the vector that is reduced [B].
        times: that gets the simulated time, as `SimGrid` [s].
    """
    command = [str(referee), f"{size:.0f}", "--log=root.thres:error"]
    command += [f"--cfg={each}" for each in (*MODEL, *PRECISION)]
    done = subprocess.run(command, input=network, check=True, capture_output=True, text=True)
    times["SimGrid"], cpu, messages = map(float, done.stdout.split())
    return Sample(cpu, cpu, messages)
