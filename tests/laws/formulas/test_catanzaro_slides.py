"""Reproduce the estimates in Catanzaro's 2014 talk on training on GPU clusters.

For a typical Ethernet cluster, the slides say "synchronize a 1B parameter model = 30 seconds" and,
per layer, "move 1MB of neurons for 100 images = 0.8 seconds". They then show 56 Gbit/s FDR
InfiniBand.

FP32 parameters on 1 Gbit/s Ethernet give both numbers: 4 GB in 32 s, and 100 MB in 0.8 s. TCP
payload is 94.15 % of the line rate, so the simulator gives 34 s and 0.85 s. A 15 % tolerance covers
the slides' rounding and the headers.
"""

import numpy as np
import pytest

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.formulas.point_to_point import transfer_time
from rehearsal.topologies import catalogue
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.samples.small_plans import make_networked_plan

MODEL_BYTES = 1e9 * 4  # FP32 parameters
ACTIVATION_BYTES = 1e6 * 100  # 100 images
SLIDE_SYNC_TIME, SLIDE_ACTIVATION_TIME = 30.0, 0.8  # [s]
TOLERANCE = 0.15  # headers (1 / 0.9415) and rounding (32 / 30) give 1.13

ETHERNET, FDR = catalogue.get_link("ethernet-1"), catalogue.get_link("infiniband-fdr")


def payload_bandwidth(link):
    return link.efficiency * link.bandwidth


def send_time(link, size):
    """Return the time of one message over a link, in one direction."""
    return transfer_time(size, link.latency, payload_bandwidth(link))


def star_network(num_hosts, link):
    network = build_topology(
        "star", hosts=num_hosts, bandwidth=payload_bandwidth(link), latency=0.0
    )
    return RoutedNetwork(network=network)


def all_reduce_time(num_hosts, link, size=MODEL_BYTES):
    """Return the time of a ring all-reduce of `size` bytes on one switch."""
    rounds = COLLECTIVE_ALGORITHMS["all-reduce", "ring"].build_rounds(
        num_hosts, size, CollectiveOptions()
    )
    traffic = Traffic.from_rounds(
        star_network(num_hosts, link), [range(num_hosts)], rounds, latency=link.latency
    )
    return traffic.isolated_time()


def test_a_model_of_1b_parameters_takes_30_seconds_over_ethernet():
    """4 GB once through a port of 1 Gbit/s, in one direction: 34 s with headers."""
    line_rate_time = MODEL_BYTES / ETHERNET.bandwidth
    assert line_rate_time == 32.0
    assert send_time(ETHERNET, MODEL_BYTES) == pytest.approx(line_rate_time / 0.9415, rel=1e-4)
    assert send_time(ETHERNET, MODEL_BYTES) == pytest.approx(SLIDE_SYNC_TIME, rel=TOLERANCE)


def test_all_reduce_takes_30_seconds_on_two_hosts_and_twice_that_on_many():
    """A ring sends 2 (n - 1) / n of the model per host."""
    two_host_time, many_host_time = all_reduce_time(2, ETHERNET), all_reduce_time(64, ETHERNET)
    assert two_host_time == pytest.approx(SLIDE_SYNC_TIME, rel=TOLERANCE)
    # Two rounds have two latencies, 40 us each, where one message has one.
    assert two_host_time == pytest.approx(send_time(ETHERNET, MODEL_BYTES), rel=1e-5)
    assert many_host_time == pytest.approx(2 * 63 / 64 * send_time(ETHERNET, MODEL_BYTES), rel=1e-3)


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_1b_parameter_plan_exposes_30_seconds_of_gradient_communication(engine):
    """20 blocks of 12 h² parameters for h = 2048 are 1.007 billion."""
    model_keys = {"hidden": 2048, "layers": 20, "heads": 16, "precision": "fp32"}
    plan_keys = model_keys | {"device": "a100-sxm4-80gb", "data": 2, "link": "ethernet-1"}
    result = simulate(make_networked_plan("star", **plan_keys), engine=engine)
    (row,) = result.ledger
    assert row.bytes == pytest.approx(MODEL_BYTES, rel=0.01)
    exposed = result.breakdown.exposed_communication_s
    # The slide rounds 32 s to 30, and a collective reaches 92 % of the line rate.
    assert exposed == pytest.approx(32 / 30 * SLIDE_SYNC_TIME, rel=TOLERANCE)
    assert exposed == pytest.approx(row.bytes / (0.92 * ETHERNET.bandwidth), rel=3e-3)


def test_activations_of_100_images_take_0_8_seconds_per_layer():
    """100 MB at 1 Gbit/s take 0.8 s. TCP headers add 6 %."""
    assert ACTIVATION_BYTES / ETHERNET.bandwidth == SLIDE_ACTIVATION_TIME
    assert send_time(ETHERNET, ACTIVATION_BYTES) == pytest.approx(SLIDE_ACTIVATION_TIME, rel=0.07)
    send = [Round(np.array([0]), np.array([1]), np.array([ACTIVATION_BYTES]), 1)]
    traffic = Traffic.from_rounds(
        star_network(2, ETHERNET), [(0, 1)], send, latency=ETHERNET.latency
    )
    expected = send_time(ETHERNET, ACTIVATION_BYTES)
    assert traffic.isolated_time() == pytest.approx(expected, rel=1e-12)


def test_fdr_infiniband_is_56_times_faster_than_gigabit_ethernet():
    """56 Gbit/s carry 54.5 Gbit/s of data, at 97 % efficiency: a 56.2x speedup.

    That is 0.60 s for the model between two hosts, and 15 ms per layer.
    """
    for size in (MODEL_BYTES, ACTIVATION_BYTES):
        speedup = send_time(ETHERNET, size) / send_time(FDR, size)
        assert speedup == pytest.approx(56, rel=0.01)
    assert all_reduce_time(2, FDR) == pytest.approx(0.605, rel=1e-3)
    assert send_time(FDR, ACTIVATION_BYTES) == pytest.approx(0.01512, rel=1e-3)
    assert 1e-6 <= FDR.latency < 2e-6  # "microsecond latency"
