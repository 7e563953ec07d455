"""Analytical properties of Project Adam's vector pushes and server replication."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth

SYNC = "synchronization__"
SINGLE_LAYER_MODEL = {"model__name": None, "model__family": "mlp", "model__widths": [4096, 4096]}
SERVERS = {
    SYNC + "servers": 4,
    SYNC + "dedicated_servers": True,
    SYNC + "server_device": "xeon-e5-2670",
}


@pytest.fixture
def simulate_adam(simulate_scheme):
    """Return a function that simulates a Project Adam plan with overrides."""
    return lambda **changes: simulate_scheme("project-adam", **SERVERS | changes)


def bytes_sent_per_step(result):
    return result.run.worker_rates[0].sent_bytes_per_s / result.run.worker_rates[0].steps_per_s


def test_pushing_activations_is_smaller_than_gradients_for_small_batches(
    simulate_adam, simulate_scheme
):
    # m n / (k (m + n)): equal at 2,048 images.
    for images, ratio in ((256, 8), (2048, 1), (8192, 0.25)):
        batch = {"batch__global": 8 * images, "batch__micro": images}
        gradients = simulate_scheme("downpour", **SERVERS | SINGLE_LAYER_MODEL | batch)
        vectors = simulate_adam(**SINGLE_LAYER_MODEL, **batch)
        assert bytes_sent_per_step(gradients) / bytes_sent_per_step(vectors) == pytest.approx(
            ratio, rel=1e-3
        )


def test_convolution_layers_push_summed_gradients_instead_of_activations(simulate_adam):
    # All but the last layer's 2048 x 1000 weights, and its vectors for 32 images.
    result = simulate_adam()
    num_gradients = result.job.model.parameters - 2048 * 1000 - 1000
    assert bytes_sent_per_step(result) == pytest.approx(4 * (num_gradients + 32 * 3048), rel=1e-6)
    infrequent = simulate_adam(**{SYNC + "n_push": 100})
    assert bytes_sent_per_step(infrequent) == pytest.approx(
        4 * (num_gradients / 100 + 32 * 3048), rel=1e-6
    )


def test_server_time_grows_with_batch_only_if_workers_push_activations(
    simulate_adam, simulate_scheme
):
    fast_workers = {
        "cluster__device": "b200",
        "cluster__network__bandwidth": "10 TB/s",
        SYNC + "servers": 3,
        SYNC + "server_device": "xeon-x5570",
    }

    def push_time(scheme, images):
        batch = {"batch__global": 8 * images, "batch__micro": images}
        result = simulate_scheme(scheme, **SERVERS | SINGLE_LAYER_MODEL | fast_workers | batch)
        return 1 / result.run.updates_per_s

    time_4k, time_8k, time_16k = (
        push_time("project-adam", num_images) for num_images in (4096, 8192, 16384)
    )
    flop = 2 * 4096 * 4096 * 4096 / 3  # per server, for 4096 more images
    assert 93.8e9 / 2 < flop / (time_8k - time_4k) < 93.8e9
    assert time_16k - time_8k == pytest.approx(2 * (time_8k - time_4k), rel=0.05)
    downpour_times = [push_time("downpour", num_images) for num_images in (64, 1024)]
    assert downpour_times[1] == pytest.approx(downpour_times[0], rel=0.01)


def test_straggler_blocks_nobody_but_has_unbounded_staleness(simulate_adam):
    baseline = simulate_adam()
    for slowdown in (4.0, 16.0):
        with_straggler = simulate_adam(cluster__stragglers=[{"nodes": [3], "slowdown": slowdown}])
        lost_rate = baseline.run.steps_per_s - with_straggler.run.steps_per_s
        assert lost_rate == pytest.approx(baseline.run.steps_per_s * (1 - 1 / slowdown) / 8, 0.02)
        assert with_straggler.run.wait_fraction == 0
        staleness = with_straggler.to_json()["run"]["by_worker"]["staleness_mean"]
        assert staleness[3] > slowdown * 7


def test_slow_network_increases_staleness_before_step_time(simulate_adam):
    changes = ({}, {"cluster__network__bandwidth": "4 Gbit/s"})
    fast, slow = (simulate_adam(**overrides, **{SYNC + "n_push": 4}) for overrides in changes)
    assert slow.run.compute_fraction > 0.999
    assert slow.run.steps_per_s == pytest.approx(fast.run.steps_per_s, rel=1e-3)
    assert slow.run.all_staleness.mean > fast.run.all_staleness.mean


def test_throughput_scales_until_server_nic_saturates(simulate_adam):
    slow_server = {"cluster__network__bandwidth": "5 Gbit/s", SYNC + "copies": 1}
    slow_server[SYNC + "servers"] = 1
    rates = []
    for nodes in (1, 2, 32, 64):
        cluster_size = {"cluster__nodes": nodes, "batch__global": 32 * nodes}
        result = simulate_adam(**slow_server, **cluster_size)
        rates.append(result.run.steps_per_s)
    nic_rate = nic_bandwidth(result.cluster.network, result.job.profile)
    assert rates[1] == pytest.approx(2 * rates[0], rel=0.01)
    assert rates[2] == pytest.approx(rates[3], rel=0.01)
    assert rates[3] == pytest.approx(nic_rate / (4 * result.job.model.parameters), rel=0.01)


def test_replication_costs_memory_bandwidth_but_not_network(simulate_adam):
    def step_rates(**changes):
        results = (
            simulate_adam(**{SYNC + "copies": num_copies}, **changes) for num_copies in (1, 3)
        )
        return [result.run.steps_per_s for result in results]

    one_copy_rate, three_copy_rate = step_rates(cluster__network__bandwidth="1 Gbit/s")
    assert three_copy_rate == pytest.approx(one_copy_rate, rel=0.01)
    fast_workers = {"cluster__device": "b200", "cluster__network__bandwidth": "10 TB/s"}
    one_copy_rate, three_copy_rate = step_rates(
        **fast_workers, **SINGLE_LAYER_MODEL, batch__global=8, batch__micro=1
    )
    assert (
        3 / 7 * one_copy_rate < three_copy_rate < 0.9 * one_copy_rate
    )  # several updates are copied at once


def test_threaded_worker_step_equals_hogwild_step(simulate_adam):
    cpu_node = {
        "cluster__device": "xeon-e5-2670",
        "cluster__gpus_per_node": 2,
        "cluster__fabric": "qpi",
        "batch__micro": 2,
    }
    threads = {SYNC + "workers": 8, SYNC + "threads": True}
    project_adam = simulate_adam(**SINGLE_LAYER_MODEL, **cpu_node, **threads)
    hogwild_plan = Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [4096, 4096]},
            "batch": {"global": 32, "micro": 2},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"scheme": "hogwild"},
            "cluster": {"device": "xeon-e5-2670", "gpus_per_node": 2, "fabric": "qpi"},
        }
    )
    assert project_adam.run.step_time_s == simulate(hogwild_plan).step_time_s


def test_servers_require_a_device_with_fp32_peak(simulate_scheme, simulate_adam):
    with pytest.raises(PlanError, match="has no fp32 peak"):
        simulate_adam(**{SYNC + "server_device": "tpu-v2"})
    with pytest.raises(PlanError, match="is required, because"):
        simulate_scheme("project-adam")
