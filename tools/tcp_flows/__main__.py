"""Compare predicted and measured times of random flows on four topologies.

    python -m tools.tcp_flows --bandwidth '100 Mbit/s' --seed 1 --unplug

Only a single link between two hosts is calibrated. Every prediction is made before its flows run.
"""

from __future__ import annotations

import sys
from itertools import permutations
from random import Random
from typing import Literal, NamedTuple

import click

from rehearsal.calibration.backend.network.errors import EmulationError
from rehearsal.calibration.backend.network.network import EmulatedNetwork
from rehearsal.calibration.backend.network.traffic_shaping import TrafficShaping
from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.scoring.error_statistics import summarize
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.topology_registry import build_topology
from rehearsal.topologies.units import (
    BytesPerSecond,
    Seconds,
    UnitError,
    format_quantity,
    parse_quantity,
)
from tools.tcp_flows.flow_prediction import (
    LinkParams,
    measure_link_params,
    predict_flow_times,
)
from tools.tcp_flows.traffic import Flow, run_flows

_TOPOLOGIES = (
    ("ring", {"hosts": 6}),
    ("wheel", {"hosts": 7}),
    ("random", {"hosts": 8, "probability": 0.35, "seed": 3}),
    ("star", {"hosts": 5}),
)
_MAX_FLOW_TIME: Seconds = 0.25  # without contention


class _FlowTiming(NamedTuple):
    """The uncontended, predicted and measured times of one flow [s]."""

    name: str
    uncontended: Seconds
    predicted: Seconds
    measured: Seconds

    @property
    def error(self) -> float:
        """Relative error of the prediction."""
        return self.predicted / self.measured - 1

    @property
    def is_contended(self) -> bool:
        """Whether link sharing slows the flow by more than 5 %."""
        return self.predicted > 1.05 * self.uncontended


def main(arguments: list[str] | None = None) -> int:
    """Print predicted and measured flow times and return the exit code."""
    return run_program(_demo_command, arguments)


@click.command("tools.tcp_flows")
@click.option("--bandwidth", "rate", default="100 Mbit/s", help="Bandwidth of each link.")
@click.option("--seed", type=int, default=1, help="Random seed for the flows.")
@click.option("--rounds", type=int, default=3, help="Number of rounds per topology.")
@click.option("--queueing", type=click.Choice(["fair", "first-come"]), default="fair")
@click.option("--unplug", is_flag=True, help="Finish by disconnecting one link of each topology.")
def _demo_command(
    rate: str, seed: int, rounds: int, queueing: Literal["fair", "first-come"], unplug: bool
) -> None:
    """Predict and measure random flows on four emulated topologies."""
    try:
        bandwidth = parse_quantity(rate, "B/s")
    except UnitError as error:
        raise click.BadParameter(str(error), param_hint="--bandwidth") from None
    shaping = TrafficShaping(queueing=queueing)
    link_params = measure_link_params(bandwidth, shaping)
    click.echo(f"seed {seed}, {shaping}")
    click.echo(
        f"two hosts: {format_quantity(link_params.efficiency * bandwidth, 'B/s', 4)} payload"
        f" throughput, {link_params.efficiency / shaping.payload_fraction:.4f} of the shaped rate"
    )
    rng = Random(seed)  # noqa: S311 - not for cryptography
    _compare_random_flows(bandwidth, shaping, link_params, rng, rounds)
    if unplug:
        _demo_link_failures(bandwidth)


def _compare_random_flows(
    bandwidth: BytesPerSecond,
    shaping: TrafficShaping,
    link_params: LinkParams,
    rng: Random,
    num_rounds: int,
) -> None:
    """Run random flows on every topology and print their times and errors."""
    click.echo(f"{'flow':32}{'alone':>9}{'predicted':>11}{'measured':>10}{'error':>9}")
    timings = []
    for family, parameters in _TOPOLOGIES:
        topology = build_topology(family, bandwidth=bandwidth, latency=0.0, **parameters)
        with EmulatedNetwork(RoutedNetwork(network=topology), shaping) as network:
            for _ in range(num_rounds):
                flows = _sample_flows(rng, topology.num_hosts, bandwidth)
                timings += _time_flows(family, network, flows, link_params)
    for timing in timings:
        times = f"{timing.uncontended:9.3f}{timing.predicted:11.3f}{timing.measured:10.3f}"
        click.echo(f"{timing.name:32}{times}{timing.error:+9.1%}")
    click.echo(_format_summary("all flows", timings))
    click.echo(
        _format_summary("contended flows", [timing for timing in timings if timing.is_contended])
    )


def _demo_link_failures(bandwidth: BytesPerSecond) -> None:
    """Disconnect one link of each topology, print the error and reconnect it."""
    for family, parameters in _TOPOLOGIES:
        topology = build_topology(family, bandwidth=bandwidth, latency=0.0, **parameters)
        with EmulatedNetwork(
            RoutedNetwork(network=topology), TrafficShaping(num_retries=2)
        ) as network:
            link = int(network.routed_network.routes([(0, 1)]).for_pair(0)[0][0])
            flow = Flow(0, 1, size=1_000)
            network.set_link(link, up=False)
            try:
                run_flows(network, [flow], timeout=5)
            except EmulationError as error:
                click.echo(f"{family}: {error}")
            network.set_link(link, up=True)
            run_flows(network, [flow])
            click.echo(f"{family}: traffic flows again after the link is reconnected")


def _sample_flows(rng: Random, num_hosts: int, bandwidth: BytesPerSecond) -> list[Flow]:
    """Sample four to eight flows between distinct pairs of hosts."""
    pairs = list(permutations(range(num_hosts), 2))
    max_size = int(bandwidth * _MAX_FLOW_TIME)
    return [
        Flow(*pair, size=rng.randrange(max_size // 6, max_size))
        for pair in rng.sample(pairs, rng.randrange(4, 9))
    ]


def _time_flows(
    family: str, network: EmulatedNetwork, flows: list[Flow], link_params: LinkParams
) -> list[_FlowTiming]:
    predicted = predict_flow_times(network.routed_network, flows, link_params)
    measured = run_flows(network, flows)
    uncontended = [
        predict_flow_times(network.routed_network, [flow], link_params)[0] for flow in flows
    ]
    names = [
        f"{family} {flow.sender} → {flow.receiver}, "
        f"{format_quantity(flow.size, 'B')} of {len(flows)}"
        for flow in flows
    ]
    return list(map(_FlowTiming, names, uncontended, predicted, measured))


def _format_summary(heading: str, rows: list[_FlowTiming]) -> str:
    errors = summarize([(timing.name, timing.error) for timing in rows])
    if errors is None:
        return f"{heading}: none"
    return (
        f"{heading}: {errors.rows}, median error {errors.median:.1%}, "
        f"p90 {errors.p90:.1%}, bias {errors.bias:+.1%}, "
        f"worst {errors.worst:+.1%} ({errors.worst_id})"
    )


if __name__ == "__main__":
    sys.exit(main())
