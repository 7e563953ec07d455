"""Measure the cost of simulating a ring all-reduce, as flows and as messages, against SimGrid.

    python -m benchmarks.simgrid.ring_all_reduce [--repeats 5] [--ranks 64 256 1024]

On equal links, it alternates between: the fluid model from scratch, with precomputed routes, and
with precomputed traffic; the message-level (expanded) model; SimGrid's C++ API with one actor per
host; and a bare SimPy loop with one timeout per message. All but the last must give the same
simulated time. The fluid model is exact only while ranks stay in lockstep, so the expanded model is
the like-for-like comparison with SimGrid.

On unequal links, no two messages end together. The smallest number of ranks runs on a ring, where
each message has its own link, and on a random graph, where links are shared. That graph has no
latency, because SimGrid shares links in proportion to 1 / latency.

SimGrid needs g++ and its headers (Debian: libsimgrid-dev), and is otherwise skipped.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import simpy
from numpy.typing import ArrayLike
from typing_extensions import override

from benchmarks import build_parser
from benchmarks.simgrid.programs import (
    compile_simgrid_program,
    format_ring_input,
    run_simgrid_ring,
)
from benchmarks.timing import (
    BenchmarkSample,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_function,
)
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Router, Traffic
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.topologies.graphs import Routes, build_topology
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, default_path_policy

SIZE = 2.0**30
LATENCY = 5e-7
BANDWIDTH = 50 * 2.0**30
LARGE_NUM_RANKS = 16_384  # fluid only; it would take 537 million messages
RUNS_PER_SAMPLE = 10  # of the fluid model
RELATIVE_TOLERANCE = 1e-9
UNEQUAL_BANDWIDTH = 12.5e9
UNEQUAL_TOLERANCE = 1e-6  # limited by SimGrid's precision

FLUID_VARIANTS = ("fluid", "fluid, routes given", "fluid, placed before")


@dataclass(frozen=True, slots=True)
class PrecomputedRouter:
    """A router with precomputed routes, which excludes routing from the timing."""

    router: Router
    cached_routes: Routes

    @property
    def num_endpoints(self) -> int:
        """The number of endpoints."""
        return self.router.num_endpoints

    @property
    def bandwidth(self) -> FloatArray:
        """The bandwidth of every link."""
        return self.router.bandwidth

    @property
    def representative(self) -> IntArray:
        """The link that stands in for each link: itself, as no symmetric links are merged."""
        return np.arange(len(self.bandwidth))

    def routes(self, _: ArrayLike, *, bundled: bool = False) -> Routes:
        """Return the precomputed routes."""
        del bundled
        return self.cached_routes

    def link_name(self, link: int) -> str:
        """Return the name of a link."""
        return self.router.link_name(link)

    def describe(self) -> str:
        """Describe the network."""
        return self.router.describe()


class CountingClock(Clock):
    """A clock that counts the events that it processes."""

    def __init__(self) -> None:
        super().__init__()
        self.num_events = 0

    @override
    def step(self) -> None:
        """Process and count the next event."""
        super().step()
        self.num_events += 1


class SimulationOutcomes(dict[str, tuple[float, int]]):
    """The simulated time and event count of each variant's latest run."""


def main() -> None:
    """Print the CPU times on equal links, on unequal links, and of the fluid model alone."""
    parser = build_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--ranks", type=int, nargs="+", default=[64, 256, 1024])
    options = parser.parse_args()
    fewest_ranks = min(options.ranks)
    unequal_networks: dict[str, dict[str, Any]] = {
        "ring": {"latency": LATENCY},
        "random": {"latency": 0.0, "probability": min(8 / fewest_ranks, 1.0)},
    }
    with tempfile.TemporaryDirectory() as folder:
        simgrid_binary = Path(folder) / "ring_all_reduce"
        skip_reason = compile_simgrid_program(Path(__file__).with_suffix(".cpp"), simgrid_binary)
        if skip_reason:
            print(f"SimGrid skipped: {skip_reason}")
        binary = None if skip_reason else simgrid_binary
        for num_ranks in options.ranks:
            compare_variants(num_ranks, options.repeats, binary)
        for family, parameters in unequal_networks.items():
            router = build_unequal_network(family, hosts=fewest_ranks, **parameters)
            compare_on_unequal_links(family, router, options.repeats, binary)
    for family in ("ring", "star", "tree"):
        for num_ranks in (*options.ranks, LARGE_NUM_RANKS):
            benchmark_fluid_only(family, num_ranks, options.repeats)


def compare_variants(num_ranks: int, repeats: int, simgrid_binary: Path | None) -> None:
    """Time each all-reduce simulation method on one ring, and print the results."""
    num_messages = 2 * (num_ranks - 1) * num_ranks
    router = build_network("ring", num_ranks)
    outcomes = SimulationOutcomes()
    runs: dict[str, Callable[[], BenchmarkSample]] = make_fluid_runs(router, num_ranks, outcomes)
    traffic = place_all_reduce(router, num_ranks)
    runs["expanded"] = partial(
        time_function,
        partial(simulate_all_reduce, "expanded", lambda: traffic, outcomes, 1, num_messages),
    )
    runs["bare SimPy"] = partial(time_function, partial(run_bare_simpy, num_messages))
    if simgrid_binary:
        simulated_times: dict[str, float] = {}
        platform_text = format_ring_input(router, num_ranks)

        def run_simgrid() -> BenchmarkSample:
            sample = run_simgrid_ring(simgrid_binary, platform_text, SIZE, simulated_times)
            outcomes["SimGrid"] = (simulated_times["SimGrid"], num_messages)
            return sample

        runs["SimGrid"] = run_simgrid
    samples = run_interleaved(runs, repeats)
    cpu_times = cpu_time_per_run(samples)
    print(f"ring of {num_ranks}: {num_messages:,} messages, median (least … most) of {repeats}")
    for name, seconds in cpu_times.items():
        line = f"  {name:22}{format_median_range([1e3 * elapsed for elapsed in seconds])} ms CPU"
        if name in outcomes and name != "SimGrid":
            line += f"   {outcomes[name][1]:,} events"
        print(line)
    baselines = [name for name in ("SimGrid", "bare SimPy") if name in cpu_times]
    for baseline in baselines:
        for name in (*FLUID_VARIANTS, "expanded"):
            print(f"  {baseline} ÷ {name:22}{format_ratio(cpu_times[baseline], cpu_times[name])}")
    message_rates = [num_messages / elapsed for elapsed in cpu_times["expanded"]]
    print(f"  expanded {format_median_range(message_rates, ',.0f')} messages per CPU second")
    expected = COLLECTIVE_ALGORITHMS["all-reduce", "ring"].time(SIZE, num_ranks, LATENCY, BANDWIDTH)
    max_difference = max(abs(time / expected - 1) for time, _ in outcomes.values())
    print(f"  simulated {expected:.9g} s; greatest relative difference {max_difference:.1e}")
    if max_difference > RELATIVE_TOLERANCE:
        raise AssertionError(f"simulated times differ by {max_difference}")


def benchmark_fluid_only(family: str, num_ranks: int, repeats: int) -> None:
    """Time the flow-level all-reduce model on one network, and print the results."""
    router = build_network(family, num_ranks)
    outcomes = SimulationOutcomes()
    samples = run_interleaved(make_fluid_runs(router, num_ranks, outcomes), repeats)
    print(f"{family} of {num_ranks:,}: {outcomes['fluid'][1]} events")
    for name, seconds in cpu_time_per_run(samples).items():
        print(f"  {name:22}{format_median_range([1e3 * elapsed for elapsed in seconds])} ms CPU")


def build_network(family: str, num_ranks: int) -> RoutedNetwork:
    """Build a network. A tree is a three-level fat tree with enough hosts."""
    link = {"bandwidth": BANDWIDTH, "latency": LATENCY}
    if family == "tree":
        ports = 2
        while ports**3 // 4 < num_ranks:
            ports += 2
        network = build_topology("fat-tree", k=ports, **link)
    else:
        network = build_topology(family, hosts=num_ranks, **link)
    return RoutedNetwork(network=network, paths=default_path_policy(network))


def make_fluid_runs(
    router: Router, num_ranks: int, outcomes: SimulationOutcomes
) -> dict[str, Callable[[], BenchmarkSample]]:
    """Return flow-level runs: from scratch, with cached routes and with cached traffic."""
    traffic = place_all_reduce(router, num_ranks)
    pairs = [(rank, (rank + 1) % num_ranks) for rank in range(num_ranks)]
    precomputed_router = PrecomputedRouter(router, router.routes(pairs))
    traffic_factories = {
        FLUID_VARIANTS[0]: lambda: place_all_reduce(router, num_ranks),
        FLUID_VARIANTS[1]: lambda: place_all_reduce(precomputed_router, num_ranks),
        FLUID_VARIANTS[2]: lambda: traffic,
    }
    num_loops = RUNS_PER_SAMPLE if num_ranks < LARGE_NUM_RANKS else 1
    return {
        name: partial(
            time_function,
            partial(simulate_all_reduce, name, make_traffic, outcomes, num_loops, num_loops),
        )
        for name, make_traffic in traffic_factories.items()
    }


def place_all_reduce(router: Router, num_ranks: int) -> Traffic:
    """Map a ring all-reduce onto a network."""
    rounds = COLLECTIVE_ALGORITHMS["all-reduce", "ring"].build_rounds(num_ranks, SIZE)
    return Traffic.from_rounds(router, [range(num_ranks)], rounds, latency=0.0)


def simulate_all_reduce(
    name: str,
    make_traffic: Callable[[], Traffic],
    outcomes: SimulationOutcomes,
    num_loops: int,
    sample_count: int,
) -> float:
    """Simulate the all-reduce `num_loops` times and return `sample_count`."""
    for _ in range(num_loops):
        traffic = make_traffic()
        clock = CountingClock()
        network = FluidNetwork(clock, traffic.bandwidth)
        traffic.run(network, expanded=name == "expanded")
        clock.run()
        outcomes[name] = (clock.now, clock.num_events)
    return sample_count


def run_bare_simpy(num_timeouts: int) -> float:
    """Run one SimPy process that waits for a sequence of timeouts."""
    clock = Clock()

    def loop() -> simpy.events.ProcessGenerator:
        for _ in range(num_timeouts):
            yield clock.timeout(1.0)

    clock.process(loop())
    clock.run()
    return 1


def cpu_time_per_run(samples: Mapping[str, list[BenchmarkSample]]) -> dict[str, list[float]]:
    """Return the CPU seconds per all-reduce. Fluid samples cover several."""
    return {
        name: [
            sample.cpu / (sample.count if name in FLUID_VARIANTS else 1) for sample in run_samples
        ]
        for name, run_samples in samples.items()
    }


def build_unequal_network(family: str, **parameters: Any) -> RoutedNetwork:
    """Build a single-path network whose links differ by up to a factor of four."""
    network = build_topology(family, bandwidth=UNEQUAL_BANDWIDTH, **parameters)
    rng = np.random.default_rng(0)
    factors = 2.0 ** rng.uniform(-1.0, 1.0, (2, network.num_links))
    bandwidth = network.bandwidth * factors[0]
    latency = network.latency * factors[1]
    network = replace(network, bandwidth=bandwidth, latency=latency)
    return RoutedNetwork(network=network, spread="one")


def compare_on_unequal_links(
    family: str, router: RoutedNetwork, repeats: int, simgrid_binary: Path | None
) -> None:
    """Time Rehearsal and SimGrid on one network's all-reduce and print the results."""
    num_ranks = router.num_endpoints
    num_messages = 2 * (num_ranks - 1) * num_ranks
    traffic = place_all_reduce(router, num_ranks)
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
    print(f"unequal {family} of {num_ranks}: {num_messages:,} messages, median (least … most)")
    for name, run_samples in samples.items():
        microseconds = [1e6 * sample.cpu / num_messages for sample in run_samples]
        print(f"  {name:10}{format_median_range(microseconds)} µs CPU a message")
    if simgrid_binary:
        cpu_times = cpu_times_by_run(samples)
        ratio = format_ratio(cpu_times["ours"], cpu_times["SimGrid"])
        print(f"  ours / SimGrid  {ratio}")
        difference = abs(simulated_times["ours"] / simulated_times["SimGrid"] - 1)
        print(f"  relative difference of simulated times {difference:.1e}")
        if difference > UNEQUAL_TOLERANCE:
            raise AssertionError(f"simulated times differ by {difference}")


if __name__ == "__main__":
    main()
