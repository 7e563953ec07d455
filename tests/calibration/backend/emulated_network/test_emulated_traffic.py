"""Traffic on emulated links: shaped rates, fair sharing and contention.

Apart from the initial burst, no flow can beat its link rate. Machine load can only slow flows down,
so each experiment is repeated until one run is undisturbed.
"""

from random import Random
from statistics import median

import pytest

from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork
from rehearsal.calibration.backend.emulated_network.traffic_shaping import TrafficShaping
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.calibration.backend.emulated_network.emulation_available import needs_emulation
from tests.calibration.backend.emulated_network.flow_prediction import (
    LinkParams,
    predict_flow_times,
)
from tests.calibration.backend.emulated_network.tcp_flows import Flow, run_flows

BANDWIDTH = 12.5e6  # 100 Mbit/s
LINK = {"bandwidth": BANDWIDTH, "latency": 0.0}
SHAPING = TrafficShaping()
LINK_PARAMS = LinkParams(SHAPING.payload_fraction, 0.0)
BURST_TOLERANCE = 1.1  # a 20 kB burst in a 300 kB flow
NOISE_TOLERANCE = 1.25  # for starting and waking threads
MAX_ATTEMPTS = 20


def build_routed_network(family, **parameters):
    return RoutedNetwork(network=build_topology(family, **parameters, **LINK), spread="one")


def uncontended_time(size):
    return size / (SHAPING.payload_fraction * BANDWIDTH)


def measure_best_run(network, flows, expected_makespan):
    """Return the flow times of the least disturbed of several runs."""
    runs = []
    while len(runs) < MAX_ATTEMPTS and not (
        runs and max(runs[-1]) < NOISE_TOLERANCE * expected_makespan
    ):
        runs.append(run_flows(network, flows))
    assert min(map(max, runs)) > expected_makespan / BURST_TOLERANCE
    return min(runs, key=max)


@needs_emulation
@pytest.mark.parametrize("queueing", ["fair", "first-come"])
def test_single_flow_runs_at_the_configured_link_bandwidth(queueing):
    size = 1_500_000
    with EmulatedNetwork(
        build_routed_network("ring", hosts=2), TrafficShaping(queueing=queueing)
    ) as network:
        (time,) = measure_best_run(network, [Flow(0, 1, size)], uncontended_time(size))
    assert time < NOISE_TOLERANCE * uncontended_time(size)


@needs_emulation
def test_two_flows_share_a_link_equally():
    size = 1_000_000
    flows = [Flow(0, 2, size), Flow(1, 2, size)]
    with EmulatedNetwork(build_routed_network("star", hosts=3)) as network:
        first_flow_time, second_flow_time = measure_best_run(
            network, flows, uncontended_time(2 * size)
        )
    # With strict priority, one flow would finish in half the time of the other.
    assert 0.7 * second_flow_time < first_flow_time < second_flow_time / 0.7
    assert max(first_flow_time, second_flow_time) < NOISE_TOLERANCE * uncontended_time(2 * size)


@needs_emulation
def test_links_are_full_duplex():
    size = 1_000_000
    flows = [Flow(0, 1, size), Flow(1, 0, size)]
    with EmulatedNetwork(build_routed_network("ring", hosts=2)) as network:
        times = measure_best_run(network, flows, uncontended_time(size))
    # Half duplex would take twice as long. ACKs add only 1 %.
    assert max(times) < NOISE_TOLERANCE * uncontended_time(size)


@needs_emulation
def test_measured_flow_times_and_link_bytes_under_contention_match_the_prediction():
    routed_network = build_routed_network("ring", hosts=5)
    rng = Random(7)
    flows = [
        Flow(sender, (sender + 1 + rng.randrange(2)) % 5, rng.randrange(300_000, 900_000))
        for sender in range(5)
    ]
    expected = predict_flow_times(routed_network, flows, LINK_PARAMS)
    with EmulatedNetwork(routed_network) as network:
        run_flows(network, flows)
        bytes_sent = network.bytes_sent()
        actual = measure_best_run(network, flows, max(expected))
    ratios = [
        actual_time / expected_time
        for actual_time, expected_time in zip(actual, expected, strict=True)
    ]
    assert 1 / BURST_TOLERANCE < median(ratios) < NOISE_TOLERANCE
    sizes = [flow.size for flow in flows]
    pairs = [flow[:2] for flow in flows]
    payload = routed_network.routes(pairs).link_loads(sizes, routed_network.network.num_links)
    assert all(bytes_sent >= payload)
    # Headers, and acknowledgements of the other direction: 66 of 9000 bytes.
    assert sum(bytes_sent) < 1.03 * sum(payload) + 20_000


@needs_emulation
def test_multi_hop_flow_is_as_fast_as_a_single_hop():
    size = 1_000_000
    with EmulatedNetwork(build_routed_network("ring", hosts=6)) as network:
        (time,) = measure_best_run(network, [Flow(0, 3, size)], uncontended_time(size))
    assert time < NOISE_TOLERANCE * uncontended_time(size)


def test_predicted_flow_time_is_latency_plus_transfer_at_the_fair_share_rate():
    routed_network = build_routed_network("star", hosts=3)
    rate = 0.5 * BANDWIDTH
    flows = [Flow(0, 2, 1_000_000), Flow(1, 2, 3_000_000), Flow(2, 0, 1_000_000, 1.0)]
    actual = predict_flow_times(routed_network, flows, LinkParams(efficiency=0.5, latency=0.01))
    expected = [0.01 + 2e6 / rate, 0.01 + 4e6 / rate, 0.01 + 1e6 / rate]
    assert expected == pytest.approx(actual, rel=1e-12)  # floating-point order differs


@needs_emulation
def test_a_long_link_delays_every_flow_and_still_carries_its_rate():
    bandwidth, latency, size = 2.5e6, 0.181, 2_500_000
    far_hosts = build_topology("ring", hosts=2, bandwidth=bandwidth, latency=latency)
    transfer_time = size / (SHAPING.payload_fraction * bandwidth)
    with EmulatedNetwork(RoutedNetwork(network=far_hosts)) as network:
        assert run_flows(network, [Flow(0, 1, 100)])[0] > latency
        (time,) = measure_best_run(network, [Flow(0, 1, size)], transfer_time + latency)
    # With buffers of 256 KiB, it takes five times as long.
    assert time < 2 * (transfer_time + latency)
