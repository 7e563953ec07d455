"""Analytical properties of asynchronous parameter servers."""

import pytest

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth

SYNC = "synchronization__"


def test_staleness_of_equal_workers_is_number_of_other_workers(simulate_scheme):
    result = simulate_scheme("asynchronous")
    staleness = result.to_json()["staleness"]
    assert staleness == {"mean": 7.0, "p50": 7.0, "p99": 7.0, "max": 7.0}


def test_1_softsync_limits_staleness_to_two(simulate_scheme):
    # 1-softsync: Zhang et al. saw only 0, 1 and 2.
    assert simulate_scheme("asynchronous", **{SYNC + "softsync": 1}).run.all_staleness.max <= 2


def test_throughput_is_compute_bound_until_server_nic_saturates(simulate_scheme):
    unsaturated = simulate_scheme("asynchronous").run
    assert unsaturated.compute_fraction > 0.9
    assert unsaturated.steps_per_s == pytest.approx(
        8 * unsaturated.compute_fraction / unsaturated.step_time_s
    )
    changes = {
        "cluster__network__bandwidth": "2 Gbit/s",
        SYNC + "servers": 1,
        SYNC + "dedicated_servers": True,
        SYNC + "n_push": 4,
    }
    saturated = simulate_scheme("downpour", **changes)
    nic_rate = nic_bandwidth(saturated.cluster.network, saturated.job.profile)
    model_bytes = 4 * saturated.job.model.parameters
    assert saturated.run.steps_per_s == pytest.approx(nic_rate / model_bytes, rel=0.01)


def test_longer_push_period_sends_less_at_same_staleness(simulate_scheme):
    frequent, infrequent = (
        simulate_scheme("downpour", **{SYNC + "n_push": k, SYNC + "n_fetch": k}).run for k in (1, 4)
    )
    bytes_per_step = [
        record.worker_rates[0].sent_bytes_per_s / record.worker_rates[0].steps_per_s
        for record in (frequent, infrequent)
    ]
    assert bytes_per_step[0] == pytest.approx(4 * bytes_per_step[1])
    assert frequent.all_staleness.mean == infrequent.all_staleness.mean


def test_multi_device_worker_counts_as_one_worker_for_staleness(simulate_scheme):
    changes = {
        "cluster__gpus_per_node": 4,
        "cluster__fabric": "pcie-3-x16",
        "batch__global": 1024,
    }
    per_device = simulate_scheme("asynchronous", **changes).run
    per_node = simulate_scheme("asynchronous", **changes, **{SYNC + "workers": 8}).run
    assert (per_device.workers.num_workers, per_node.workers.num_workers) == (32, 8)
    assert per_node.all_staleness.mean == 7


def test_server_memory_bandwidth_limits_update_rate(simulate_scheme):
    changes = {SYNC + "servers": 1, SYNC + "dedicated_servers": True}
    changes["cluster__device"] = "h100"
    changes["cluster__network__bandwidth"] = "1600 Gbit/s"
    for cpu, memory_bandwidth in (("xeon-x5570", 32e9), ("epyc-9654", 460.8e9)):
        result = simulate_scheme("asynchronous", **changes, **{SYNC + "server_device": cpu})
        # SGD reads and writes the gradient and the parameters, at 75 % of peak.
        update_time = 4 * 4 * result.job.model.parameters / (0.75 * memory_bandwidth)
        assert result.run.steps_per_s <= 1.001 / update_time
        if cpu == "xeon-x5570":
            assert result.run.steps_per_s == pytest.approx(1 / update_time, rel=0.01)


def test_server_device_requires_dedicated_servers_and_valid_name(simulate_scheme):
    with pytest.raises(PlanError, match="dedicated_servers = true"):
        simulate_scheme("asynchronous", **{SYNC + "server_device": "xeon-x5570"})
    misspelt = {SYNC + "server_device": "xenon-x5570", SYNC + "dedicated_servers": True}
    with pytest.raises(PlanError, match="did you mean 'xeon-x5570'"):
        simulate_scheme("asynchronous", **misspelt)


@pytest.mark.parametrize("n", [2, 8])
def test_n_softsync_gives_staleness_of_about_n(simulate_scheme, n):
    # n-softsync of 32 learners: Zhang et al. saw n, and hardly ever more than 2 n.
    overrides = {"cluster__nodes": 32, "batch__global": 32 * 32, "device_step__time": "1 s"}
    result = simulate_scheme(
        "asynchronous", **overrides, cluster__jitter=0.02, **{SYNC + "softsync": n}
    )
    # Between two steps of a worker 31 others push, and 32 / n pushes make an update.
    expected = 31 / (32 / n)
    assert result.run.all_staleness.mean == pytest.approx(expected, rel=0.03)
    assert result.run.all_staleness.max <= 2 * n


def test_largest_tensor_limits_step_rate_if_tensors_are_not_split_over_servers(simulate_scheme):
    changes = {
        "model__name": "vgg16",
        "cluster__network__bandwidth": "1 Gbit/s",
        SYNC + "n_push": 4,  # so that workers rarely wait
        SYNC + "servers": 2,
        SYNC + "dedicated_servers": True,
    }
    split, unsplit = (
        simulate_scheme("downpour", **changes, **{SYNC + "whole_variables": whole_variables})
        for whole_variables in (False, True)
    )
    nic_rate = nic_bandwidth(split.cluster.network, split.job.profile)
    half_model_bytes = 4 * split.job.model.parameters / 2
    assert split.run.steps_per_s == pytest.approx(nic_rate / half_model_bytes, rel=0.05)
    largest_variable_bytes = 4 * 25088 * 4096  # of the first fully connected layer
    # That server also holds some smaller variables.
    assert (
        0.9 * nic_rate / largest_variable_bytes
        < unsplit.run.steps_per_s
        < nic_rate / largest_variable_bytes
    )


def test_every_worker_pushes_and_pulls_all_parameters_once_per_period(simulate_scheme):
    result = simulate_scheme("asynchronous")
    bytes_by_pattern = {row.op: row.bytes for row in result.run.exchanges_per_period}
    fp32_bytes_of_8_workers = 8 * 4 * result.job.model.parameters
    assert bytes_by_pattern == dict.fromkeys(("push", "pull"), fp32_bytes_of_8_workers)
