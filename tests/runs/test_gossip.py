"""Gossip: what follows from the algorithm, and how fast graphs agree."""

from math import cos, log2, pi

import numpy as np
import pytest

from rehearsal.simulator.prediction.runs.neighbors import neighbors_of, spectral_gap

S = "synchronization__"


def test_a_ring_agrees_by_its_known_eigenvalue():
    gap = spectral_gap(neighbors_of("ring", 16))
    assert gap == pytest.approx(1 - (1 + 2 * cos(2 * pi / 16)) / 3)


@pytest.mark.parametrize(
    ("kind", "gap"), [("ring", 1 - (1 + 2 * cos(pi / 4)) / 3), ("complete", 1.0)]
)
def test_the_result_says_how_fast_workers_agree(run, kind, gap):
    result = run("gossip", **{S + "neighbors": kind})
    assert result.to_json()["run"]["spectral_gap"] == pytest.approx(gap)


@pytest.mark.parametrize("kind", ["ring", "wheel", "random"])
def test_means_contract_by_the_second_eigenvalue(kind):
    graph = neighbors_of(kind, 12, seed=3)
    rng = np.random.default_rng(5)
    values = rng.normal(size=12)
    spread = []
    for _ in range(200):
        moved = values.copy()
        for one, others in enumerate(graph):
            for other in others:
                most = max(len(others), len(graph[other]))
                moved[one] += (values[other] - values[one]) / (1 + most)
        values = moved - moved.mean()
        spread.append(np.linalg.norm(values))
        values /= spread[-1]
    assert spread[-1] == pytest.approx(1 - spectral_gap(graph), rel=1e-3)


def test_one_peer_a_step_gives_the_mean_after_log_p_steps():
    graph = neighbors_of("exponential", 16)
    values = np.arange(16.0)
    for turn in range(int(log2(16))):
        moved = values / 2
        for one, to in enumerate(graph):
            moved[to[turn]] += values[one] / 2
        values = moved
    assert values == pytest.approx([7.5] * 16)


def test_the_time_on_a_ring_does_not_depend_on_its_length(run):
    times = [run("gossip", cluster__nodes=n, batch__global=32 * n).step_time_s for n in (8, 64)]
    assert times[0] == pytest.approx(times[1])


def test_the_hub_of_a_wheel_has_most_to_receive(run):
    slow = {"cluster__network__bandwidth": "10 Gbit/s"}
    wheel = run("gossip", **slow, **{S + "neighbors": "wheel"})
    hub, *rim = wheel.run.paces
    assert hub.received == pytest.approx(7 / 3 * rim[0].received)
    assert wheel.step_time_s > 1.2 * run("gossip", **slow).step_time_s


def test_exchanges_beside_the_steps_cost_nothing(run):
    slow = {"cluster__network__bandwidth": "10 Gbit/s"}
    ratios = {
        kind: run("gossip", **slow, **{S + "exchange": kind}).run.computing
        for kind in ("d-psgd", "sgp", "ad-psgd")
    }
    assert ratios["d-psgd"] < ratios["sgp"] < ratios["ad-psgd"]
    assert ratios["ad-psgd"] > 0.99


@pytest.mark.parametrize("kind", ["d-psgd", "sgp"])
@pytest.mark.parametrize("rate", ["1 Gbit/s", "1000 Gbit/s"])
def test_an_exchange_beside_its_step_costs_what_is_longer_than_that(run, kind, rate):
    """Step and exchange e after the other take s + e, and else max(s, e)."""
    keys = {"cluster__network__bandwidth": rate, S + "exchange": kind}
    keys[S + "neighbors"] = "ring"
    late = run("gossip", **keys)
    early = run("gossip", **keys, **{S + "prefetch": 1})
    step = late.run.step_time_s
    exchange = late.step_time_s - step
    assert (exchange > step) is (rate == "1 Gbit/s")
    assert early.step_time_s == pytest.approx(max(step, exchange), rel=0.02)


def test_neighbours_on_one_node_exchange_through_its_fabric(run):
    one = {"cluster__nodes": 1, "cluster__devices_per_node": 4, "batch__global": 128}
    fabric = {"cluster__fabric": "pcie-3-x16", "cluster__network": None}
    result = run("gossip", **one, **fabric)
    step = result.run.step_time_s
    # Two models come at once, at 0.914 of 15.75 GB/s.
    exchange = 2 * 4 * result.job.model.parameters / (0.914 * 15.75e9)
    assert exchange < result.step_time_s - step < 2 * exchange


def test_only_neighbours_on_other_nodes_use_the_adapters(run):
    """Two messages leave a node on a ring, whether it has one worker or eight."""
    slow = {"cluster__network__link": "ethernet-10"}
    apart = run("gossip", **slow)
    eight = {"cluster__nodes": 2, "cluster__devices_per_node": 8, "batch__global": 512}
    together = run("gossip", **slow, **eight)
    alone = apart.step_time_s - apart.run.step_time_s
    beside = together.step_time_s - together.run.step_time_s
    assert beside == pytest.approx(alone, rel=0.05)


def test_a_far_neighbour_gets_a_send_buffer_in_two_latencies(run):
    """Over TCP 4 MiB are on their way at most: Linux's greatest send buffer."""
    graph = {S + "exchange": "sgp", S + "neighbors": "exponential"}
    far = {"cluster__network__link": "ethernet-100", "cluster__network__latency": "5 ms"}
    result = run("gossip", **graph, **far)
    message = 4 * result.job.model.parameters / (4 * 2**20 / 10e-3)
    exchange = result.step_time_s - result.run.step_time_s
    assert exchange == pytest.approx(message + 5e-3, rel=0.02)


@pytest.mark.parametrize("exchange", ["d-psgd", "sgp"])
def test_a_slow_worker_sets_the_rate_of_all_that_wait_for_its_steps(run, exchange):
    slow = [{"nodes": [3], "slowdown": 2.0}]
    changes = {S + "exchange": exchange, S + "neighbors": "exponential"}
    even = run("gossip", **changes)
    uneven = run("gossip", **changes, cluster__stragglers=slow)
    assert uneven.step_time_s / even.step_time_s == pytest.approx(2, rel=0.03)


def test_one_slow_worker_slows_its_neighbours_only_where_they_wait(run):
    slow = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    for kind, least, most in (("d-psgd", 0.45, 0.6), ("ad-psgd", 0.9, 0.96)):
        keys = {S + "exchange": kind, "cluster__network__bandwidth": "20 Gbit/s"}
        even, late = run("gossip", **keys).run, run("gossip", **keys, **slow).run
        assert least < late.steps_per_s / even.steps_per_s < most


def test_a_complete_graph_costs_a_message_to_each_other_worker(run):
    result = run("gossip", **{S + "neighbors": "complete"})
    size = 4 * result.job.model.parameters
    pace = result.run.paces[0]
    assert pace.sent / pace.steps == pytest.approx(7 * size)


@pytest.mark.parametrize("bandwidth", [1e5, 1e7, 1e8])
def test_ad_psgd_never_waits_for_an_exchange(run, bandwidth):
    """One exchange takes from about one step to more than the whole run."""
    keys = {S + "exchange": "ad-psgd", S + "bandwidth": f"{bandwidth} B/s"}
    result = run("gossip", **keys)
    assert result.step_time_s == pytest.approx(result.run.step_time_s)
    rates = [pace.sent for pace in result.run.paces]
    assert bandwidth / 2 < max(rates) <= bandwidth
