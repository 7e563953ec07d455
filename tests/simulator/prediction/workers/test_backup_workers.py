"""Analytical properties of synchronous SGD with backup workers."""

from functools import partial
from random import Random

import pytest

SYNC = "synchronization__"


def test_equally_fast_workers_drop_one_gradient_per_backup_worker(simulate_scheme):
    result = simulate_scheme("backup-workers", **{SYNC + "backups": 2})
    assert result.run.lost_fraction == pytest.approx(2 / 8, abs=0.01)
    assert result.run.all_staleness.max == 0
    assert result.samples_per_s < simulate_scheme("backup-workers").samples_per_s


@pytest.mark.parametrize("backups", [0, 4])
def test_update_time_is_order_statistic_of_step_times(simulate_with_step_times, backups):
    # The mean of the N-th of N + b exponential times: 5.15 of 96, 3.10 of 100.
    num_needed, mean = 96, 0.5
    rngs = [Random(f"{backups} {worker_index}") for worker_index in range(num_needed + backups)]
    time_generators = [partial(_exponential_step_times, rng, 10.0, mean) for rng in rngs]
    result = simulate_with_step_times(
        "backup-workers", time_generators, **{SYNC + "backups": backups}
    )
    expected_wait = sum(1 / k for k in range(backups + 1, num_needed + backups + 1))
    assert expected_wait == pytest.approx({0: 5.15, 4: 3.10}[backups], abs=0.05)
    expected = 10.0 + mean * expected_wait
    assert 1 / result.run.updates_per_s == pytest.approx(expected, rel=0.01)


def _exponential_step_times(rng, min_time, mean):
    while True:
        yield min_time + rng.expovariate(1 / mean)


def test_throughput_peaks_at_a_moderate_number_of_backups(simulate_with_step_times):
    def throughput(backups):
        rngs = [Random(worker_index) for worker_index in range(20)]
        time_generators = [partial(_exponential_step_times, rng, 1.0, 0.3) for rng in rngs]
        return simulate_with_step_times(
            "backup-workers", time_generators, **{SYNC + "backups": backups}
        ).samples_per_s

    rates = [throughput(backups) for backups in (0, 3, 12)]
    assert rates[1] > 1.05 * max(rates[0], rates[2])


def test_dropped_late_gradients_still_count_as_bytes_sent(simulate_scheme):
    worker_rates = simulate_scheme("backup-workers", **{SYNC + "backups": 2}).run.worker_rates
    bytes_per_step = [rates.sent_bytes_per_s / rates.steps_per_s for rates in worker_rates]
    assert bytes_per_step == pytest.approx([bytes_per_step[0]] * 8, rel=0.05)


@pytest.mark.parametrize(("backups", "num_independent"), [(0, 1), (1, 8)])
def test_backup_worker_lets_the_job_survive_a_failure(simulate_scheme, backups, num_independent):
    result = simulate_scheme("backup-workers", run__steps=1e6, **{SYNC + "backups": backups})
    assert result.cost.workers == num_independent
