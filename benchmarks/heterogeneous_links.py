"""Measure the simulation cost per message when no two messages end together.

A ring all-reduce runs over links of different speeds: on a ring, where each message has its own
link, and on a random graph, where links are shared. The message-level model alternates with
SimGrid's C++ API, and both must give the same time.

    python benchmarks/heterogeneous_links.py [--repeats 5] [--ranks 64]

SimGrid needs g++ and its headers (Debian: libsimgrid-dev), and is otherwise skipped. It shares
links in proportion to 1 / latency, so the random graph has no latency.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from bench_utils import (
    BenchmarkSample,
    compile_simgrid_program,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_function,
)
from simgrid_ring import format_ring_input, run_simgrid_ring

from rehearsal.simulator.cost_models.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork

SIZE = 2.0**30
LATENCY = 5e-7
BANDWIDTH = 12.5e9
MAX_TIME_RATIO = 2  # goal, relative to SimGrid
RELATIVE_TOLERANCE = 1e-6  # limited by SimGrid's precision


def main() -> None:
    """Print the CPU time per simulated message, relative to SimGrid, on two networks."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--ranks", type=int, default=64)
    options = parser.parse_args()
    num_ranks = options.ranks
    networks: dict[str, dict[str, Any]] = {
        "ring": {"latency": LATENCY},
        "random": {"latency": 0.0, "probability": 8 / num_ranks},
    }
    with tempfile.TemporaryDirectory() as folder:
        simgrid_binary = Path(folder) / "simgrid_ring"
        skip_reason = compile_simgrid_program(
            Path(__file__).with_name("simgrid_ring.cpp"), simgrid_binary
        )
        if skip_reason:
            print(f"SimGrid skipped: {skip_reason}")
        for family, parameters in networks.items():
            router = build_heterogeneous_network(family, hosts=num_ranks, **parameters)
            compare(family, router, options.repeats, None if skip_reason else simgrid_binary)


def build_heterogeneous_network(family: str, **parameters: Any) -> RoutedNetwork:
    """Build a single-path network whose links differ by up to a factor of four."""
    network = build_topology(family, bandwidth=BANDWIDTH, **parameters)
    rng = np.random.default_rng(0)
    factors = 2.0 ** rng.uniform(-1.0, 1.0, (2, network.num_links))
    bandwidth = network.bandwidth * factors[0]
    latency = network.latency * factors[1]
    network = replace(network, bandwidth=bandwidth, latency=latency)
    return RoutedNetwork(network=network, spread="one")


def compare(family: str, router: RoutedNetwork, repeats: int, simgrid_binary: Path | None) -> None:
    """Time Rehearsal and SimGrid on one network's all-reduce and print the results."""
    num_ranks = router.num_endpoints
    num_messages = 2 * (num_ranks - 1) * num_ranks
    rounds = COLLECTIVE_ALGORITHMS["all-reduce", "ring"].build_rounds(num_ranks, SIZE)
    traffic = Traffic.from_rounds(router, [range(num_ranks)], rounds, latency=0.0)
    simulated_times: dict[str, float] = {}

    @gc_disabled()  # as in any prediction
    def run_rehearsal() -> float:
        clock = Clock()
        traffic.run(FluidNetwork(clock, traffic.bandwidth), expanded=True)
        clock.run()
        simulated_times["ours"] = clock.now
        return num_messages

    runs: dict[str, Callable[[], BenchmarkSample]] = {"ours": partial(time_function, run_rehearsal)}
    if simgrid_binary:
        input_text = format_ring_input(router, num_ranks)
        runs["SimGrid"] = partial(
            run_simgrid_ring, simgrid_binary, input_text, SIZE, simulated_times
        )
    samples = run_interleaved(runs, repeats)
    print(f"{family} of {num_ranks}: {num_messages:,} messages, median (least … most)")
    for name, run_samples in samples.items():
        microseconds = [1e6 * sample.cpu / num_messages for sample in run_samples]
        print(f"  {name:10}{format_median_range(microseconds)} µs CPU a message")
    if simgrid_binary:
        cpu_times = cpu_times_by_run(samples)
        ratio = format_ratio(cpu_times["ours"], cpu_times["SimGrid"])
        print(f"  ours / SimGrid  {ratio}   goal {MAX_TIME_RATIO}")
        difference = abs(simulated_times["ours"] / simulated_times["SimGrid"] - 1)
        print(f"  relative difference of simulated times {difference:.1e}")
        if difference > RELATIVE_TOLERANCE:
            raise AssertionError(f"simulated times differ by {difference}")


if __name__ == "__main__":
    main()
