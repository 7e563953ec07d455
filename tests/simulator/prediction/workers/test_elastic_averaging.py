"""Analytical properties of elastic averaging SGD."""

import pytest

from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth

SYNC = "synchronization__"


def test_single_worker_period_is_steps_plus_one_pull(simulate_scheme):
    # A period takes tau t + pull, because pushes overlap the steps.
    single_worker = {"cluster__nodes": 1, "batch__global": 32, SYNC + "dedicated_servers": True}
    single_worker |= {SYNC + "servers": 1, "cluster__network__bandwidth": "1 Gbit/s"}
    times = {
        tau: tau
        / simulate_scheme(
            "elastic-averaging", **single_worker, **{SYNC + "period": tau}
        ).run.steps_per_s
        for tau in (4, 8, 16)
    }
    step_time = simulate_scheme("elastic-averaging", **single_worker).run.step_time_s
    pull_times = [time - tau * step_time for tau, time in times.items()]
    assert pull_times == pytest.approx([pull_times[0]] * 3, rel=1e-6)
    assert pull_times[0] > 0.8  # 102 MB at 1 Gbit/s


def test_prefetch_hides_the_pull_of_the_central_parameters(simulate_scheme):
    period_override = {SYNC + "period": 10}
    blocking = simulate_scheme("elastic-averaging", **period_override).run
    prefetching = simulate_scheme(
        "elastic-averaging", **period_override, **{SYNC + "prefetch": 5}
    ).run
    assert blocking.compute_fraction < prefetching.compute_fraction
    assert prefetching.compute_fraction > 0.995


def test_worker_sends_and_receives_one_model_per_period(simulate_scheme):
    result = simulate_scheme("elastic-averaging", **{SYNC + "period": 10})
    model_bytes = 4 * result.job.model.parameters
    for rates in result.run.worker_rates:
        assert rates.sent_bytes_per_s / rates.steps_per_s == pytest.approx(
            model_bytes / 10, rel=0.02
        )
        assert rates.received_bytes_per_s / rates.steps_per_s == pytest.approx(
            model_bytes / 10, rel=0.02
        )


def models_moved_per_period(result):
    """Return the model copies that each worker sends and receives per period."""
    scale = result.run.plan.synchronization.period / 4 / result.job.model.parameters
    return [
        (
            rates.sent_bytes_per_s / rates.steps_per_s * scale,
            rates.received_bytes_per_s / rates.steps_per_s * scale,
        )
        for rates in result.run.worker_rates
    ]


@pytest.mark.parametrize("topology", ["switch", "ring"])
def test_ring_traffic_per_worker_is_independent_of_ring_size(simulate_scheme, topology):
    overrides = {SYNC + "centre": "neighbors", SYNC + "period": 4}
    overrides |= {"cluster__network__topology": topology}
    results = [
        simulate_scheme("elastic-averaging", **overrides, cluster__nodes=n, batch__global=32 * n)
        for n in (6, 24)
    ]
    for result in results:
        for sent_and_received in models_moved_per_period(result):
            assert sent_and_received == pytest.approx((2, 2), rel=0.05)
    assert results[0].step_time_s == pytest.approx(results[1].step_time_s, rel=1e-3)


def test_hub_of_wheel_graph_exchanges_parameters_with_all_other_workers(simulate_scheme):
    overrides = {SYNC + "centre": "neighbors", SYNC + "neighbors": "wheel", SYNC + "period": 4}
    hub, *rim = models_moved_per_period(simulate_scheme("elastic-averaging", **overrides))
    assert hub == pytest.approx((7, 7), rel=0.05)
    for sent_and_received in rim:
        assert sent_and_received == pytest.approx((3, 3), rel=0.05)


def test_slow_neighbor_does_not_delay_others(simulate_scheme):
    overrides = {SYNC + "centre": "neighbors", SYNC + "period": 4}
    slow = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
    worker_rates = simulate_scheme("elastic-averaging", **overrides, **slow).run.worker_rates
    baseline_rate = (
        simulate_scheme("elastic-averaging", **overrides).run.worker_rates[0].steps_per_s
    )
    assert worker_rates[3].steps_per_s == pytest.approx(baseline_rate / 2, rel=0.02)
    assert worker_rates[2].steps_per_s == pytest.approx(baseline_rate, rel=0.01)


def test_saturated_server_nic_makes_period_proportional_to_worker_count(simulate_scheme):
    # p = tau t B / S workers saturate the NIC. More only lengthen the period.
    changes = {SYNC + "servers": 1, SYNC + "dedicated_servers": True, SYNC + "period": 4}
    changes |= {"cluster__network__bandwidth": "10 Gbit/s", "device_step__time": "0.1 s"}

    def simulate_period(num_workers):
        cluster_size = {"cluster__nodes": num_workers, "batch__global": 32 * num_workers}
        result = simulate_scheme("elastic-averaging", **changes, **cluster_size)
        return result, 4 * result.step_time_s

    single_worker, unsaturated_period = simulate_period(1)
    nic_rate = nic_bandwidth(single_worker.cluster.network, single_worker.job.profile)
    model_bytes = 4 * single_worker.job.model.parameters
    saturating_num_workers = 4 * 0.1 * nic_rate / model_bytes
    assert 3 < saturating_num_workers < 8
    assert unsaturated_period < 1.3 * 4 * 0.1
    for num_workers in (32, 64):
        min_period = num_workers * model_bytes / nic_rate
        # A port idles in one direction while most wait for the other.
        assert min_period < simulate_period(num_workers)[1] < 1.2 * min_period
