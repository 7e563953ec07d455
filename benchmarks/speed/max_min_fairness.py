"""Compare one round of progressive filling with a sparse matrix-vector product.

It computes max-min fair rates for 10,000 random flows on a 1,024-host fat tree, with single, hashed
and split paths. The baseline is SciPy's SpMV with the flow-by-link matrix.

One round freezes every link that is the bottleneck of all its flows, at many rate levels at once,
and later rounds have fewer flows. The time is therefore also reported per level, which is one round
of the textbook algorithm.

    python -m benchmarks.speed.max_min_fairness [--repeats 25] [--flows 10000] [--ports 16]
"""

from __future__ import annotations

import numpy as np
from scipy.sparse import csr_array

from benchmarks import build_parser
from benchmarks.timing import format_median_range, format_ratio, run_interleaved, time_function
from rehearsal.simulator.engines.network.fair_rates import Flows, progressive_fill
from rehearsal.topologies.graphs import Routes, build_topology, compute_routes

SPMV_PER_SAMPLE = 20  # a single one is near the clock's resolution


def main() -> None:
    """Print the time of max-min fair rate allocation relative to SpMV, per routing mode."""
    parser = build_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=25)
    parser.add_argument("--flows", type=int, default=10_000)
    parser.add_argument("--ports", type=int, default=16, help="of a switch")
    options = parser.parse_args()
    network = build_topology("fat-tree", k=options.ports, bandwidth=12.5e9, latency=1e-6)
    rng = np.random.default_rng(0)
    num_hosts = network.num_hosts
    sender = rng.integers(0, num_hosts, options.flows)
    receiver = (sender + rng.integers(1, num_hosts, options.flows)) % num_hosts
    print(f"{options.flows} flows, {network.name}, {num_hosts} hosts, {options.repeats}×")
    for routing in ("one", "hashed", "split"):
        pairs = np.stack([sender, receiver], 1)
        routes = compute_routes(network, pairs, spread=routing)
        compare(routing, routes, network.bandwidth, options.repeats)


def compare(routing: str, routes: Routes, bandwidth: np.ndarray, repeats: int) -> None:
    """Print the times of one progressive-filling round and of an SpMV, and their ratio."""
    flows = Flows(routes.offsets, routes.link, routes.fraction, np.ones(len(routes.latency)))
    shape = (len(routes.latency), len(bandwidth))
    matrix = csr_array((routes.fraction, routes.link, routes.offsets), shape=shape)
    vector = np.ones(shape[1])

    def run_spmv() -> float:
        for _ in range(SPMV_PER_SAMPLE):
            matrix @ vector
        return SPMV_PER_SAMPLE

    samples = run_interleaved(
        {
            "round": lambda: time_function(lambda: progressive_fill(flows, bandwidth)[1]),
            "product": lambda: time_function(run_spmv),
        },
        repeats,
    )
    microseconds = {
        name: [1e6 * sample.wall / sample.count for sample in run_samples]
        for name, run_samples in samples.items()
    }
    rates, num_rounds = progressive_fill(flows, bandwidth)
    num_levels = len(np.unique(np.round(np.log(rates), 9)))
    total_ms = [1e3 * sample.wall for sample in samples["round"]]
    round_us = microseconds["round"]
    spmv_us = microseconds["product"]
    level_us = [time * num_rounds / num_levels for time in round_us]
    print(f"{routing}: {len(routes.link)} links of flows, {num_rounds} rounds, {num_levels} levels")
    print(f"  all rates        {format_median_range(total_ms)} ms")
    print(f"  a round          {format_median_range(round_us)} us")
    print(f"  a product        {format_median_range(spmv_us)} us")
    print(f"  round ÷ product  {format_ratio(round_us, spmv_us)}")
    print(f"  level ÷ product  {format_ratio(level_us, spmv_us)}")


if __name__ == "__main__":
    main()
