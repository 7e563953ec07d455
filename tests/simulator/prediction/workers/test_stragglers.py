"""The cost of stragglers, jitter and pauses under each synchronization scheme."""

from statistics import NormalDist

import pytest

SYNC = "synchronization__"
ONE_STRAGGLER = {"cluster__stragglers": [{"nodes": [3], "slowdown": 2.0}]}
TWO_STRAGGLERS = {"cluster__stragglers": [{"nodes": [3, 4], "slowdown": 2.0}]}


def non_communication_time(result):
    return result.breakdown.total - result.breakdown.exposed_communication_s


def test_straggler_adds_its_extra_compute_time_to_synchronous_step(simulate_scheme):
    baseline, with_straggler = (
        simulate_scheme("all-reduce"),
        simulate_scheme("all-reduce", **ONE_STRAGGLER),
    )
    assert with_straggler.step_time_s - baseline.step_time_s == pytest.approx(
        non_communication_time(baseline), rel=1e-6
    )
    assert with_straggler.run.worker_rates[3].wait_fraction == 0
    assert with_straggler.run.worker_rates[0].wait_fraction == pytest.approx(
        non_communication_time(baseline) / with_straggler.step_time_s
    )


def test_asynchronous_training_loses_only_the_stragglers_throughput(simulate_scheme):
    baseline, with_straggler = (
        simulate_scheme("asynchronous"),
        simulate_scheme("asynchronous", **ONE_STRAGGLER),
    )
    lost_fraction = 1 - with_straggler.run.steps_per_s / baseline.run.steps_per_s
    assert lost_fraction == pytest.approx((1 - 1 / 2) / 8, rel=0.05)


def test_straggler_staleness_scales_with_its_slowdown(simulate_scheme):
    staleness = simulate_scheme("asynchronous", **ONE_STRAGGLER).to_json()["run"]["by_worker"]
    assert staleness["staleness_mean"][3] == pytest.approx(2 * 7, rel=0.05)
    assert staleness["staleness_mean"][0] < 7


def test_one_backup_worker_hides_one_straggler_but_not_two(simulate_scheme):
    baseline = simulate_scheme("backup-workers", **{SYNC + "backups": 1}).run
    covered = simulate_scheme("backup-workers", **ONE_STRAGGLER, **{SYNC + "backups": 1}).run
    uncovered = simulate_scheme("backup-workers", **TWO_STRAGGLERS, **{SYNC + "backups": 1}).run
    assert covered.updates_per_s == pytest.approx(baseline.updates_per_s, rel=0.01)
    assert uncovered.updates_per_s < 0.6 * baseline.updates_per_s


@pytest.mark.parametrize("bound", [0, 4])
def test_persistent_straggler_sets_step_rate_of_all_workers_for_any_staleness_bound(
    simulate_scheme, bound
):
    result = simulate_scheme("stale-synchronous", **ONE_STRAGGLER, **{SYNC + "bound": bound}).run
    rates = [worker_rate.steps_per_s for worker_rate in result.worker_rates]
    assert rates == pytest.approx([rates[3]] * 8, rel=0.02)
    assert result.worker_rates[3].wait_fraction < 0.03


def test_jitter_lengthens_step_by_expected_maximum_of_worker_delays(simulate_scheme):
    # Blom's approximation for the maximum of p normal values; log-normal is close.
    sigma = 0.02
    baseline, noisy = (
        simulate_scheme("all-reduce"),
        simulate_scheme("all-reduce", cluster__jitter=sigma),
    )
    expected_max = NormalDist().inv_cdf((8 - 0.375) / (8 + 0.25))
    relative_increase = (noisy.step_time_s - baseline.step_time_s) / non_communication_time(
        baseline
    )
    assert relative_increase == pytest.approx(sigma * expected_max, rel=0.05)


def test_waiting_due_to_jitter_falls_with_square_root_of_averaging_period(simulate_scheme):
    waits = []
    for period in (1, 16):
        result = simulate_scheme("local-sgd", cluster__jitter=0.05, **{SYNC + "period": period})
        waits.append(result.run.wait_fraction)
    assert waits[0] / waits[1] == pytest.approx(4, rel=0.1)


def test_pauses_slow_a_single_worker_by_their_duty_cycle(simulate_scheme):
    pauses = {"cluster__pauses__every": "10 s", "cluster__pauses__lasts": "1 s"}
    single_node = {"cluster__nodes": 1, "batch__global": 32}
    paused, baseline = (
        simulate_scheme("all-reduce", **single_node, **pauses),
        simulate_scheme("all-reduce", **single_node),
    )
    assert paused.step_time_s == pytest.approx(1.1 * baseline.step_time_s, rel=0.02)


def test_slowest_device_type_sets_synchronous_step_time(simulate_scheme):
    slower_node = {"cluster__stragglers": [{"share": 0.1, "device": "k40"}]}
    mixed = simulate_scheme("all-reduce", **slower_node)
    all_slow = simulate_scheme("all-reduce", cluster__device="k40")
    assert mixed.step_time_s == pytest.approx(all_slow.step_time_s, rel=0.05)


def test_faster_links_do_not_reduce_the_time_a_straggler_adds(simulate_scheme):
    links = {"cluster__network__link": "infiniband-ndr"}
    costs = [
        simulate_scheme("all-reduce", **ONE_STRAGGLER, **overrides).step_time_s
        - simulate_scheme("all-reduce", **overrides).step_time_s
        for overrides in ({}, links)
    ]
    assert costs[1] == pytest.approx(costs[0], rel=0.01)


def test_non_blocking_schemes_tolerate_a_straggler_best(simulate_scheme):
    def throughput(scheme, **overrides):
        return simulate_scheme(scheme, **ONE_STRAGGLER, **overrides).samples_per_s

    asynchronous = throughput("asynchronous")
    gossip = throughput("gossip", **{SYNC + "exchange": "ad-psgd"})
    backup_workers = throughput("backup-workers", **{SYNC + "backups": 1})
    assert min(asynchronous, gossip) > backup_workers > throughput("all-reduce")
