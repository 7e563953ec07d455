"""Generate random flows on random networks for `flow_times.py`.

There are three sets of cases, and each case has its own seed:

    paths      single paths, lowest-numbered or hashed; no latency
    latencies  the same with latencies; SimGrid shares a link in inverse proportion to
               route latency, so the flow's weight is 1 / latency
    splits     ECMP-split routes; a link that carries i of a flow's n subflows occurs
               i times in SimGrid's route, and all subflows get the same rate, so the
               flow's weight is the largest i
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import lcm
from typing import Any, NamedTuple

import numpy as np

from rehearsal.topologies.graphs import GraphError, Network, build_topology, compute_routes
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray

CASE_SETS = ("paths", "latencies", "splits")
MAX_FLOWS = 60
MAX_SUBFLOWS = 64  # a flow that needs more takes a single path
BANDWIDTH = 1e9  # before each link's random factor [B/s]


class RandomFlow(NamedTuple):
    """One flow, with its links and the number of its subflows on each."""

    start_time: float
    subflow_bytes: int
    links: IntArray
    subflows_per_link: IntArray
    latency: float
    weight: float


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowCase:
    """A test case for both simulators: random flows and a network's link parameters."""

    case_index: int
    network_name: str
    bandwidth: FloatArray
    latency: FloatArray
    flows: list[RandomFlow]


def iter_cases(case_set: str, num_cases: int, seed: int) -> Iterator[FlowCase]:
    """Yield `num_cases` reproducible random networks with flows, of the kind `case_set`."""
    for case_index in range(num_cases):
        rng = np.random.default_rng([seed, CASE_SETS.index(case_set), case_index])
        network = random_network(rng)
        latency = np.zeros(network.num_links)
        if case_set == "latencies":
            latency = 10.0 ** rng.uniform(-6.0, -3.0, network.num_links)
        yield FlowCase(
            case_index=case_index,
            network_name=network.name,
            bandwidth=network.bandwidth * _sample_bandwidth_factors(network.num_links, rng),
            latency=latency,
            flows=_sample_flows(case_set, network, latency, rng),
        )


def random_network(rng: np.random.Generator) -> Network:
    """Sample a network of any family, retrying on invalid parameters."""
    while True:
        family, parameters = _sample_topology(rng)
        try:
            return build_topology(family, bandwidth=BANDWIDTH, latency=0.0, **parameters)
        except GraphError:
            continue


def _sample_topology(rng: np.random.Generator) -> tuple[str, dict[str, Any]]:
    def randint(low: int, high: int) -> int:
        return int(rng.integers(low, high + 1))

    shape = [randint(2, 5) for _ in range(randint(1, 3))]
    spines = {"spines": randint(1, 4), "oversubscription": float(randint(1, 4))}
    fabric = {"fabric_bandwidth": BANDWIDTH / 2, "fabric_latency": 0.0}
    families: dict[str, dict[str, Any]] = {
        "ring": {"hosts": randint(2, 24)},
        "wheel": {"hosts": randint(4, 24)},
        "random": {
            "hosts": randint(2, 32),
            "probability": float(rng.uniform(0.1, 0.9)),
            "seed": randint(0, 999),
        },
        "random-regular": {
            "hosts": randint(4, 32),
            "degree": randint(2, 5),
            "seed": randint(0, 999),
        },
        "star": {"hosts": randint(2, 24)},
        "full": {"hosts": randint(2, 12)},
        "torus": {"shape": shape},
        "mesh": {"shape": shape},
        "hypercube": {"dimension": randint(1, 5)},
        "fat-tree": {"k": 2 * randint(1, 3)},
        "leaf-spine": {"leaves": randint(2, 5), "hosts_per_leaf": randint(1, 6), **spines},
        "clos": {
            "pods": randint(2, 4),
            "leaves_per_pod": randint(1, 3),
            "hosts_per_leaf": randint(1, 4),
            "spines_per_pod": randint(1, 3),
            "cores_per_spine": randint(1, 3),
            "oversubscription": float(randint(1, 3)),
        },
        "rail-optimized": {"servers": randint(2, 6), "rails": randint(1, 4), **spines, **fabric},
        "dragonfly": {
            "a": randint(2, 4),
            "h": randint(1, 2),
            "p": randint(1, 3),
            "g": randint(2, 5),
        },
    }
    family = str(rng.choice(sorted(families)))
    return family, families[family]


def _sample_bandwidth_factors(num_links: int, rng: np.random.Generator) -> FloatArray:
    """Sample bandwidth factors, either with many ties or all distinct."""
    if rng.random() < 0.5:
        return rng.choice(np.array([0.5, 1.0, 2.0, 10.0]), num_links)
    factors: FloatArray = 10.0 ** rng.uniform(-1.0, 1.0, num_links)
    return factors


def _sample_flows(
    case_set: str, network: Network, latency: FloatArray, rng: np.random.Generator
) -> list[RandomFlow]:
    """Sample flows between distinct hosts, some of which start at time zero."""
    num_flows = int(rng.integers(2, MAX_FLOWS + 1))
    sender = rng.integers(0, network.num_hosts, num_flows)
    # A nonzero offset keeps the receiver distinct from the sender.
    offset = rng.integers(1, network.num_hosts, num_flows)
    pairs = np.stack([sender, (sender + offset) % network.num_hosts], 1)
    single_paths = compute_routes(
        network, pairs, spread="one" if rng.random() < 0.5 else "hashed", seed=num_flows
    )
    flow_routes = (
        compute_routes(network, pairs, spread="split") if case_set == "splits" else single_paths
    )
    start_times = rng.uniform(0.0, 0.2, num_flows) * (rng.random(num_flows) < 0.7)
    sizes = 10.0 ** rng.uniform(5.0, 9.0, num_flows)
    flows = []
    for index in range(num_flows):
        links, link_fractions = flow_routes.for_pair(index)
        num_subflows = _num_subflows(link_fractions)
        if num_subflows > MAX_SUBFLOWS:
            links, link_fractions = single_paths.for_pair(index)
            num_subflows = 1
        subflows_per_link = np.rint(link_fractions * num_subflows).astype(np.int64)
        delay = float(latency[links].sum())
        weight = 1.0 / delay if delay else float(subflows_per_link.max())
        subflow_bytes = max(round(sizes[index] / num_subflows), 1)
        flows.append(
            RandomFlow(
                float(start_times[index]), subflow_bytes, links, subflows_per_link, delay, weight
            )
        )
    return flows


def _num_subflows(fraction: FloatArray) -> int:
    """Return how many equal subflows reproduce a route's ECMP split across its links."""
    denominator = 1
    for value in np.unique(fraction):
        multiples = value * np.arange(1, MAX_SUBFLOWS + 1)
        integral = np.flatnonzero(np.abs(multiples - np.rint(multiples)) < 2.0**-40)
        denominator = lcm(denominator, int(integral[0]) + 1) if len(integral) else MAX_SUBFLOWS + 1
    return denominator
