"""Project Adam: what follows from machines that push vectors, and wait for nobody."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.pricing.link_fits import adapter_rate

S = "synchronization__"
LAYER = {"model__name": None, "model__family": "mlp", "model__widths": [4096, 4096]}
SERVERS = {S + "servers": 4, S + "dedicated_servers": True, S + "server_device": "xeon-e5-2670"}


@pytest.fixture
def adam(run):
    """Return the result of a plan of Project Adam, with some keys changed."""
    return lambda **changes: run("project-adam", **SERVERS | changes)


def sent(result):
    """Bytes that a worker sends for a step."""
    return result.run.paces[0].sent / result.run.paces[0].steps


def test_vectors_are_smaller_than_a_large_layer_below_half_its_width(adam, run):
    # m n / (k (m + n)): equal at 2,048 images.
    for images, ratio in ((256, 8), (2048, 1), (8192, 0.25)):
        batch = {"batch__global": 8 * images, "batch__micro": images}
        gradients = run("downpour", **SERVERS | LAYER | batch)
        vectors = adam(**LAYER, **batch)
        assert sent(gradients) / sent(vectors) == pytest.approx(ratio, rel=1e-3)


def test_convolutions_are_sent_as_sums(adam):
    # All but the last layer's 2048 x 1000 weights, and its vectors for 32 images.
    result = adam()
    summed = result.job.model.parameters - 2048 * 1000 - 1000
    assert sent(result) == pytest.approx(4 * (summed + 32 * 3048), rel=1e-6)
    seldom = adam(**{S + "n_push": 100})
    assert sent(seldom) == pytest.approx(4 * (summed / 100 + 32 * 3048), rel=1e-6)


def test_servers_compute_more_for_more_images_only_where_they_multiply(adam, run):
    fast = {
        "cluster__device": "b200",
        "cluster__network__bandwidth": "10 TB/s",
        S + "servers": 3,
        S + "server_device": "xeon-x5570",
    }

    def push_time(scheme, images):
        batch = {"batch__global": 8 * images, "batch__micro": images}
        result = run(scheme, **SERVERS | LAYER | fast | batch)
        return 1 / result.run.updates_per_s

    little, much, more = (push_time("project-adam", n) for n in (4096, 8192, 16384))
    flop = 2 * 4096 * 4096 * 4096 / 3  # of a server, for as many more images
    assert 93.8e9 / 2 < flop / (much - little) < 93.8e9
    assert more - much == pytest.approx(2 * (much - little), rel=0.05)
    sums = [push_time("downpour", n) for n in (64, 1024)]
    assert sums[1] == pytest.approx(sums[0], rel=0.01)


def test_nobody_waits_for_a_slow_machine_which_is_late_without_bound(adam):
    even = adam()
    for slowdown in (4.0, 16.0):
        slow = adam(cluster__stragglers=[{"nodes": [3], "slowdown": slowdown}])
        lost = even.run.steps_per_s - slow.run.steps_per_s
        assert lost == pytest.approx(even.run.steps_per_s * (1 - 1 / slowdown) / 8, 0.02)
        assert slow.run.waiting == 0
        late = slow.to_json()["run"]["by_worker"]["staleness_mean"]
        assert late[3] > slowdown * 7


def test_a_slow_network_makes_updates_late_before_it_costs_time(adam):
    changes = ({}, {"cluster__network__bandwidth": "4 Gbit/s"})
    fast, slow = (adam(**each, **{S + "n_push": 4}) for each in changes)
    assert slow.run.computing > 0.999
    assert slow.run.steps_per_s == pytest.approx(fast.run.steps_per_s, rel=1e-3)
    assert slow.run.all_staleness.mean > fast.run.all_staleness.mean


def test_machines_add_up_until_the_servers_port_is_full(adam):
    narrow = {"cluster__network__bandwidth": "5 Gbit/s", S + "copies": 1}
    narrow[S + "servers"] = 1
    rates = []
    for nodes in (1, 2, 32, 64):
        size = {"cluster__nodes": nodes, "batch__global": 32 * nodes}
        result = adam(**narrow, **size)
        rates.append(result.run.steps_per_s)
    port = adapter_rate(result.cluster.network, result.job.profile)
    assert rates[1] == pytest.approx(2 * rates[0], rel=0.01)
    assert rates[2] == pytest.approx(rates[3], rel=0.01)
    assert rates[3] == pytest.approx(port / (4 * result.job.model.parameters), rel=0.01)


def test_copies_have_adapters_of_their_own_but_not_memory(adam):
    def rates(**changes):
        results = (adam(**{S + "copies": n}, **changes) for n in (1, 3))
        return [result.run.steps_per_s for result in results]

    one, three = rates(cluster__network__bandwidth="1 Gbit/s")
    assert three == pytest.approx(one, rel=0.01)
    fast = {"cluster__device": "b200", "cluster__network__bandwidth": "10 TB/s"}
    one, three = rates(**fast, **LAYER, batch__global=8, batch__micro=1)
    assert 3 / 7 * one < three < 0.9 * one  # several updates are copied at once


def test_threads_of_a_machine_pay_what_those_of_hogwild_do(adam):
    processors = {
        "cluster__device": "xeon-e5-2670",
        "cluster__devices_per_node": 2,
        "cluster__fabric": "qpi",
        "batch__micro": 2,
    }
    threads = {S + "workers": 8, S + "threads": True}
    machines = adam(**LAYER, **processors, **threads)
    machine = Plan.from_mapping(
        {
            "model": {"family": "mlp", "widths": [4096, 4096]},
            "batch": {"global": 32, "micro": 2},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"scheme": "hogwild"},
            "cluster": {"device": "xeon-e5-2670", "devices_per_node": 2, "fabric": "qpi"},
        }
    )
    assert machines.run.step_time_s == simulate(machine).step_time_s


def test_servers_that_multiply_need_a_processor(run, adam):
    with pytest.raises(PlanError, match="has no fp32 peak"):
        adam(**{S + "server_device": "tpu-v2"})
    with pytest.raises(PlanError, match="is required, because"):
        run("project-adam")
