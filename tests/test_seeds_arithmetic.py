"""The arithmetic of a talk that this project began with, from our links and networks.

Catanzaro's slides of 2014 on deep learning on GPU clusters say of a typical Ethernet
cluster: "synchronize a 1B parameter model = 30 seconds", and "move 1MB of neurons for
100 images = 0.8 seconds", for every layer; then they show FDR InfiniBand of 56 Gbit/s.

A parameter is fp32, 4 bytes, and typical Ethernet of 2014 is 1 Gbit/s, which gives
both of his numbers: 4 GB in 32 s, and 100 MB in 0.8 s. We have the payload of TCP,
94.15 % of the line, so 34 s and 0.85 s. He rounds and leaves headers out: a tolerance
of 15 % covers both.
"""

import numpy as np
import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.cost_models.collectives.options import Options
from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.cost_models.formulas.messages import transfer_time
from rehearsal.simulator.engines.network import Traffic
from rehearsal.topologies import catalogue
from rehearsal.topologies.graphs import build
from rehearsal.topologies.graphs.wiring import Wiring
from tests.laws.small_plans import networked

MODEL = 1e9 * 4  # parameters of 4 B [B]
NEURONS = 1e6 * 100  # of 100 images [B]
SLIDE_MODEL, SLIDE_NEURONS = 30.0, 0.8  # [s]
ROUNDED = 0.15  # headers, 1 / 0.9415, and 32 s called 30 s: together 1.13

ETHERNET, FDR = catalogue.link("ethernet-1"), catalogue.link("infiniband-fdr")


def payload(link):
    return link.efficiency * link.bandwidth


def over(link, size):
    """One message of `size` bytes over a link, in one direction."""
    return transfer_time(size, link.latency, payload(link))


def star(hosts, link):
    network = build("star", hosts=hosts, bandwidth=payload(link), latency=0.0)
    return Wiring(network=network)


def synchronized(hosts, link, size=MODEL):
    """A ring all-reduce of `size` bytes on each host, on a switch."""
    rounds = TABLE["all-reduce", "ring"].rounds(hosts, size, Options())
    placed = Traffic.place(star(hosts, link), [range(hosts)], rounds, latency=link.latency)
    return placed.isolated_time()


def test_a_model_of_1b_parameters_takes_30_seconds_over_ethernet():
    """4 GB once through a port of 1 Gbit/s, in one direction: 34 s with headers."""
    line = MODEL / ETHERNET.bandwidth
    assert line == 32.0
    assert over(ETHERNET, MODEL) == pytest.approx(line / 0.9415, rel=1e-4)
    assert over(ETHERNET, MODEL) == pytest.approx(SLIDE_MODEL, rel=ROUNDED)


def test_two_hosts_synchronize_it_in_that_time_and_many_in_twice_that():
    """A ring sends 2 (n - 1) / n of the model: all of it for 2, twice for many."""
    two, many = synchronized(2, ETHERNET), synchronized(64, ETHERNET)
    assert two == pytest.approx(SLIDE_MODEL, rel=ROUNDED)
    # Two rounds have two latencies, 40 us each, where one message has one.
    assert two == pytest.approx(over(ETHERNET, MODEL), rel=1e-5)
    assert many == pytest.approx(2 * 63 / 64 * over(ETHERNET, MODEL), rel=1e-3)


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_a_plan_of_such_a_model_spends_that_time_on_gradients(engine):
    """20 blocks of 12 h² parameters for h = 2048 are 1.007 billion."""
    size = {"hidden": 2048, "layers": 20, "heads": 16, "precision": "fp32"}
    choices = size | {"device": "a100-sxm4-80gb", "data": 2, "link": "ethernet-1"}
    result = simulate(networked("star", **choices), engine=engine)
    (row,) = result.ledger
    assert row.bytes == pytest.approx(MODEL, rel=0.01)
    exposed = result.breakdown.exposed_communication_s
    assert exposed == pytest.approx(SLIDE_MODEL, rel=ROUNDED)
    assert exposed == pytest.approx(over(ETHERNET, row.bytes), rel=1e-4)


def test_neurons_of_100_images_take_0_8_seconds_a_layer():
    """100 MB at 1 Gbit/s are 0.8 s; the 6 % above are TCP's headers."""
    assert NEURONS / ETHERNET.bandwidth == SLIDE_NEURONS
    assert over(ETHERNET, NEURONS) == pytest.approx(SLIDE_NEURONS, rel=0.07)
    send = [Round(np.array([0]), np.array([1]), np.array([NEURONS]), 1)]
    on_star = Traffic.place(star(2, ETHERNET), [(0, 1)], send, latency=ETHERNET.latency)
    expected = over(ETHERNET, NEURONS)
    assert on_star.isolated_time() == pytest.approx(expected, rel=1e-12)


def test_fdr_infiniband_makes_of_both_a_56th():
    """56 Gbit/s on the line are 54.5 of data, 97 % of which arrives: 56.2 times faster.

    So 0.60 s for the model between two hosts, and 15 ms a layer.
    """
    for size in (MODEL, NEURONS):
        gain = over(ETHERNET, size) / over(FDR, size)
        assert gain == pytest.approx(56, rel=0.01)
    assert synchronized(2, FDR) == pytest.approx(0.605, rel=1e-3)
    assert over(FDR, NEURONS) == pytest.approx(0.01512, rel=1e-3)
    assert 1e-6 <= FDR.latency < 2e-6  # "microsecond latency"
