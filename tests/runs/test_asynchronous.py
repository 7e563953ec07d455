"""Asynchronous servers: what follows from the algorithm, to the stated order."""

import pytest

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.pricing.link_fits import adapter_rate

S = "synchronization__"


def test_equal_workers_are_as_stale_as_there_are_others(run):
    result = run("asynchronous")
    staleness = result.to_json()["staleness"]
    assert staleness == {"mean": 7.0, "p50": 7.0, "p99": 7.0, "max": 7.0}


def test_servers_that_add_all_gradients_make_workers_one_update_late(run):
    # 1-softsync: Zhang et al. saw only 0, 1 and 2.
    assert run("asynchronous", **{S + "softsync": 1}).run.all_staleness.max <= 2


def test_throughput_is_that_of_workers_until_a_port_is_full(run):
    free = run("asynchronous").run
    assert free.computing > 0.9
    assert free.steps_per_s == pytest.approx(8 * free.computing / free.step_time_s)
    changes = {
        "cluster__network__bandwidth": "2 Gbit/s",
        S + "servers": 1,
        S + "dedicated_servers": True,
        S + "n_push": 4,
    }
    full = run("downpour", **changes)
    port = adapter_rate(full.cluster.network, full.job.profile)
    size = 4 * full.job.model.parameters
    assert full.run.steps_per_s == pytest.approx(port / size, rel=0.01)


def test_rarer_exchanges_send_less_and_are_as_stale(run):
    often, seldom = (run("downpour", **{S + "n_push": k, S + "n_fetch": k}).run for k in (1, 4))
    sent = [r.paces[0].sent / r.paces[0].steps for r in (often, seldom)]
    assert sent[0] == pytest.approx(4 * sent[1])
    assert often.all_staleness.mean == seldom.all_staleness.mean


def test_workers_of_several_devices_send_once(run):
    changes = {
        "cluster__devices_per_node": 4,
        "cluster__fabric": "pcie-3-x16",
        "batch__global": 1024,
    }
    apart = run("asynchronous", **changes).run
    together = run("asynchronous", **changes, **{S + "workers": 8}).run
    assert (apart.workers.count, together.workers.count) == (32, 8)
    assert together.all_staleness.mean == 7


def test_memory_of_a_servers_host_bounds_updates(run):
    changes = {S + "servers": 1, S + "dedicated_servers": True}
    changes["cluster__device"] = "h100"
    changes["cluster__network__bandwidth"] = "1600 Gbit/s"
    for host, rate in (("xeon-x5570", 32e9), ("epyc-9654", 460.8e9)):
        result = run("asynchronous", **changes, **{S + "server_device": host})
        # SGD reads gradient and parameters and writes these, at 0.75 of the sheet.
        update = 3 * 4 * result.job.model.parameters / (0.75 * rate)
        assert result.run.steps_per_s <= 1.001 / update
        if host == "xeon-x5570":
            assert result.run.steps_per_s == pytest.approx(1 / update, rel=0.01)


def test_only_dedicated_servers_have_hosts_of_their_own(run):
    with pytest.raises(PlanError, match="dedicated_servers = true"):
        run("asynchronous", **{S + "server_device": "xeon-x5570"})
    wrong = {S + "server_device": "xenon-x5570", S + "dedicated_servers": True}
    with pytest.raises(PlanError, match="did you mean 'xeon-x5570'"):
        run("asynchronous", **wrong)


@pytest.mark.parametrize("n", [2, 8])
def test_servers_that_add_a_share_of_all_gradients_make_workers_n_updates_late(run, n):
    # n-softsync of 32 learners: Zhang et al. saw n, and hardly ever more than 2 n.
    size = {"cluster__nodes": 32, "batch__global": 32 * 32, "device_step__time": "1 s"}
    result = run("asynchronous", **size, cluster__jitter=0.02, **{S + "softsync": n})
    # Between two steps of a worker 31 others push, and 32 / n pushes make an update.
    expected = 31 / (32 / n)
    assert result.run.all_staleness.mean == pytest.approx(expected, rel=0.03)
    assert result.run.all_staleness.max <= 2 * n


def test_the_largest_variable_sets_the_rate_where_variables_stay_whole(run):
    changes = {
        "model__name": "vgg16",
        "cluster__network__bandwidth": "1 Gbit/s",
        S + "n_push": 4,  # for workers that seldom wait
        S + "servers": 2,
        S + "dedicated_servers": True,
    }
    even, whole = (
        run("downpour", **changes, **{S + "whole_variables": is_whole})
        for is_whole in (False, True)
    )
    port = adapter_rate(even.cluster.network, even.job.profile)
    half = 4 * even.job.model.parameters / 2
    assert even.run.steps_per_s == pytest.approx(port / half, rel=0.05)
    largest = 4 * 25088 * 4096  # of the first fully connected layer
    # Smaller variables lie beside it.
    assert 0.9 * port / largest < whole.run.steps_per_s < port / largest
