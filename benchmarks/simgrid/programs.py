"""Compile and run the SimGrid programs, with the model options that both share."""

from __future__ import annotations

import subprocess
from pathlib import Path

from benchmarks.timing import BenchmarkSample
from rehearsal.topologies.graphs.routed_network import RoutedNetwork

SIMGRID_MODEL = ("network/model:CM02", "network/crosstraffic:0", "network/TCP-gamma:0")
SIMGRID_PRECISION = ("maxmin/precision:1e-9", "surf/precision:1e-12")


def format_ring_input(router: RoutedNetwork, num_ranks: int) -> str:
    """Format a single-path network and its ring routes for the SimGrid program."""
    network = router.network
    lines = [f"{network.num_links} {num_ranks}"]
    for bandwidth, latency in zip(network.bandwidth, network.latency, strict=True):
        lines.append(f"{float(bandwidth)!r} {float(latency)!r}")
    ring_routes = router.routes([(rank, (rank + 1) % num_ranks) for rank in range(num_ranks)])
    for rank in range(num_ranks):
        route = ring_routes.for_pair(rank)[0].tolist()
        lines.append(" ".join(map(str, [len(route), *route])))
    return "\n".join(lines)


def run_simgrid_ring(
    simgrid_binary: Path, input_text: str, size: float, simulated_times: dict[str, float]
) -> BenchmarkSample:
    """Run SimGrid and return its CPU time, excluding start-up.

    Args:
        simgrid_binary: Compiled from `ring_all_reduce.cpp`.
        input_text: From `format_ring_input`.
        size: The all-reduce size [B].
        simulated_times: Receives the simulated time under the key `SimGrid` [s].
    """
    command = [str(simgrid_binary), f"{size:.0f}", "--log=root.thres:error"]
    command += [f"--cfg={option}" for option in (*SIMGRID_MODEL, *SIMGRID_PRECISION)]
    completed = subprocess.run(
        command, input=input_text, check=True, capture_output=True, text=True
    )
    simulated_times["SimGrid"], cpu_time, num_messages = map(float, completed.stdout.split())
    return BenchmarkSample(cpu_time, cpu_time, num_messages)


def simgrid_version(simgrid_binary: Path) -> str:
    """Return the version that the SimGrid binary reports."""
    completed = subprocess.run(
        [str(simgrid_binary), "--version"], check=False, capture_output=True, text=True
    )
    words = (completed.stdout + completed.stderr).split()
    return words[words.index("version") + 1]


def compile_simgrid_program(source: Path, target: Path) -> str:
    """Compile a SimGrid program. Return the reason for a failure, or ""."""
    command = ["g++", "-O2", "-std=c++17", str(source), "-lsimgrid", "-o", str(target)]
    try:
        completed = subprocess.run(command, check=False, capture_output=True, text=True)
    except FileNotFoundError:
        return "there is no g++"
    if "simgrid/s4u.hpp: No such file" in completed.stderr:
        return "there is no SimGrid (Debian: libsimgrid-dev)"
    return completed.stderr if completed.returncode else ""
