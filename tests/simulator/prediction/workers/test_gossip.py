"""Mixing rates of gossip graphs and timing of D-PSGD, SGP and AD-PSGD."""

from math import cos, log2, pi

import numpy as np
import pytest

from rehearsal.simulator.planning.network.neighbor_graphs import build_neighbor_graph
from rehearsal.simulator.prediction.workers.gossip_graphs import spectral_gap

SYNC = "synchronization__"


def test_ring_spectral_gap_matches_closed_form():
    gap = spectral_gap(build_neighbor_graph("ring", 16))
    assert gap == pytest.approx(1 - (1 + 2 * cos(2 * pi / 16)) / 3)


@pytest.mark.parametrize(
    ("kind", "gap"), [("ring", 1 - (1 + 2 * cos(pi / 4)) / 3), ("complete", 1.0)]
)
def test_json_reports_spectral_gap(simulate_scheme, kind, gap):
    result = simulate_scheme("gossip", **{SYNC + "neighbors": kind})
    assert result.to_json()["run"]["spectral_gap"] == pytest.approx(gap)


@pytest.mark.parametrize("kind", ["ring", "wheel", "random"])
def test_gossip_averaging_shrinks_disagreement_by_second_eigenvalue(kind):
    graph = build_neighbor_graph(kind, 12, seed=3)
    rng = np.random.default_rng(5)
    values = rng.normal(size=12)
    norms = []
    for _ in range(200):
        mixed = values.copy()
        for worker, neighbors in enumerate(graph):
            for neighbor in neighbors:
                max_degree = max(len(neighbors), len(graph[neighbor]))
                mixed[worker] += (values[neighbor] - values[worker]) / (1 + max_degree)
        values = mixed - mixed.mean()
        norms.append(np.linalg.norm(values))
        values /= norms[-1]
    assert norms[-1] == pytest.approx(1 - spectral_gap(graph), rel=1e-3)


def test_exponential_graph_averages_exactly_in_log_p_steps():
    graph = build_neighbor_graph("exponential", 16)
    values = np.arange(16.0)
    for round_index in range(int(log2(16))):
        mixed = values / 2
        for worker, receivers in enumerate(graph):
            mixed[receivers[round_index]] += values[worker] / 2
        values = mixed
    assert values == pytest.approx([7.5] * 16)


def test_ring_step_time_is_independent_of_ring_size(simulate_scheme):
    times = [
        simulate_scheme("gossip", cluster__nodes=n, batch__global=32 * n).step_time_s
        for n in (8, 64)
    ]
    assert times[0] == pytest.approx(times[1])


def test_hub_of_wheel_graph_receives_most_bytes_and_slows_the_step(simulate_scheme):
    slow_network = {"cluster__network__bandwidth": "10 Gbit/s"}
    wheel = simulate_scheme("gossip", **slow_network, **{SYNC + "neighbors": "wheel"})
    hub, *rim = wheel.run.worker_rates
    assert hub.received_bytes_per_s == pytest.approx(7 / 3 * rim[0].received_bytes_per_s)
    assert wheel.step_time_s > 1.2 * simulate_scheme("gossip", **slow_network).step_time_s


def test_ad_psgd_hides_communication(simulate_scheme):
    slow_network = {"cluster__network__bandwidth": "10 Gbit/s"}
    compute_fractions = {
        kind: simulate_scheme(
            "gossip", **slow_network, **{SYNC + "exchange": kind}
        ).run.compute_fraction
        for kind in ("d-psgd", "sgp", "ad-psgd")
    }
    assert compute_fractions["d-psgd"] < compute_fractions["sgp"] < compute_fractions["ad-psgd"]
    assert compute_fractions["ad-psgd"] > 0.99


@pytest.mark.parametrize("kind", ["d-psgd", "sgp"])
@pytest.mark.parametrize("rate", ["1 Gbit/s", "1000 Gbit/s"])
def test_prefetch_overlaps_exchange_with_step(simulate_scheme, kind, rate):
    """A step and an exchange take their sum in sequence, and the longer one if overlapped."""
    overrides = {"cluster__network__bandwidth": rate, SYNC + "exchange": kind}
    overrides[SYNC + "neighbors"] = "ring"
    sequential = simulate_scheme("gossip", **overrides)
    overlapped = simulate_scheme("gossip", **overrides, **{SYNC + "prefetch": 1})
    step_time = sequential.run.step_time_s
    exchange_time = sequential.step_time_s - step_time
    assert (exchange_time > step_time) is (rate == "1 Gbit/s")
    assert overlapped.step_time_s == pytest.approx(max(step_time, exchange_time), rel=0.02)


def test_neighbors_on_one_node_exchange_at_intra_node_bandwidth(simulate_scheme):
    single_node = {"cluster__nodes": 1, "cluster__gpus_per_node": 4, "batch__global": 128}
    fabric = {"cluster__fabric": "pcie-3-x16", "cluster__network": None}
    result = simulate_scheme("gossip", **single_node, **fabric)
    step_time = result.run.step_time_s
    # Two models come at once, at 0.914 of 15.75 GB/s.
    exchange_time = 2 * 4 * result.job.model.parameters / (0.914 * 15.75e9)
    assert exchange_time < result.step_time_s - step_time < 2 * exchange_time


def test_only_remote_neighbors_use_the_nic(simulate_scheme):
    """Two messages leave a node on a ring, whether it has one worker or eight."""
    slow_network = {"cluster__network__link": "ethernet-10"}
    one_per_node = simulate_scheme("gossip", **slow_network)
    dense_nodes = {"cluster__nodes": 2, "cluster__gpus_per_node": 8, "batch__global": 512}
    eight_per_node = simulate_scheme("gossip", **slow_network, **dense_nodes)
    sparse_exchange_time = one_per_node.step_time_s - one_per_node.run.step_time_s
    dense_exchange_time = eight_per_node.step_time_s - eight_per_node.run.step_time_s
    assert dense_exchange_time == pytest.approx(sparse_exchange_time, rel=0.05)


def test_tcp_window_limits_high_latency_exchange(simulate_scheme):
    """TCP has at most 4 MiB in flight, which is Linux's maximum send buffer."""
    graph = {SYNC + "exchange": "sgp", SYNC + "neighbors": "exponential"}
    high_latency = {"cluster__network__link": "ethernet-100", "cluster__network__latency": "5 ms"}
    result = simulate_scheme("gossip", **graph, **high_latency)
    transfer_time = 4 * result.job.model.parameters / (4 * 2**20 / 10e-3)
    exchange_time = result.step_time_s - result.run.step_time_s
    mixing_time = 9 * 4 * result.job.model.parameters / result.cluster.device.memory_bandwidth
    assert exchange_time == pytest.approx(transfer_time + 5e-3 + mixing_time, rel=0.02)


@pytest.mark.parametrize("exchange", ["d-psgd", "sgp"])
def test_straggler_sets_the_rate_of_synchronous_gossip(simulate_scheme, exchange):
    stragglers = [{"nodes": [3], "slowdown": 2.0}]
    changes = {SYNC + "exchange": exchange, SYNC + "neighbors": "exponential"}
    baseline = simulate_scheme("gossip", **changes)
    with_straggler = simulate_scheme("gossip", **changes, cluster__stragglers=stragglers)
    assert with_straggler.step_time_s / baseline.step_time_s == pytest.approx(2, rel=0.03)


def test_straggler_slows_d_psgd_but_hardly_ad_psgd(simulate_scheme):
    straggler = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    for kind, min_ratio, max_ratio in (("d-psgd", 0.45, 0.6), ("ad-psgd", 0.9, 0.96)):
        overrides = {SYNC + "exchange": kind, "cluster__network__bandwidth": "20 Gbit/s"}
        baseline, with_straggler = (
            simulate_scheme("gossip", **overrides).run,
            simulate_scheme("gossip", **overrides, **straggler).run,
        )
        assert min_ratio < with_straggler.steps_per_s / baseline.steps_per_s < max_ratio


def test_complete_graph_sends_to_every_other_worker(simulate_scheme):
    result = simulate_scheme("gossip", **{SYNC + "neighbors": "complete"})
    model_bytes = 4 * result.job.model.parameters
    worker_rate = result.run.worker_rates[0]
    assert worker_rate.sent_bytes_per_s / worker_rate.steps_per_s == pytest.approx(7 * model_bytes)


@pytest.mark.parametrize("bandwidth", [1e5, 1e7, 1e8])
def test_ad_psgd_never_waits_for_an_exchange(simulate_scheme, bandwidth):
    """One exchange takes from about one step to more than the whole run."""
    overrides = {SYNC + "exchange": "ad-psgd", SYNC + "bandwidth": f"{bandwidth} B/s"}
    result = simulate_scheme("gossip", **overrides)
    assert result.step_time_s == pytest.approx(result.run.step_time_s)
    send_rates = [worker_rate.sent_bytes_per_s for worker_rate in result.run.worker_rates]
    assert bandwidth / 2 < max(send_rates) <= bandwidth
