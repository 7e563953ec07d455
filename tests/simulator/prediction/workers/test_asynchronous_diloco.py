"""Asynchronous DiLoCo with the worker speeds of its authors' notebook."""

import pytest

SYNC = "synchronization__"
SCHEME = "asynchronous-diloco"
STEP_TIMES = (0.58, 0.75, 1.51, 3.33)  # seconds; arXiv:2401.09135, notebook
FOUR_SPEEDS = {
    "cluster__nodes": 4,
    "batch__global": 128,
    "cluster__stragglers": [
        {"nodes": [node], "slowdown": time / STEP_TIMES[0]}
        for node, time in enumerate(STEP_TIMES)
        if node
    ],
    SYNC + "period": 50,
}
HALF_SLOWER = {  # four of eight workers are 18 % slower
    "cluster__stragglers": [{"nodes": [4, 5, 6, 7], "slowdown": 1.18}],
    SYNC + "period": 24,
}


def test_throughput_is_sum_of_worker_speeds_instead_of_slowest_speed(simulate_scheme):
    synchronous, asynchronous = (
        simulate_scheme("diloco", **FOUR_SPEEDS).run,
        simulate_scheme(SCHEME, **FOUR_SPEEDS).run,
    )
    expected = sum(STEP_TIMES[-1] / time for time in STEP_TIMES) / 4  # 3.35
    ratio = asynchronous.steps_per_s / synchronous.steps_per_s
    assert ratio == pytest.approx(expected, rel=0.02)
    assert asynchronous.updates_per_s == pytest.approx(asynchronous.steps_per_s / 50)
    assert asynchronous.lost_fraction == 0


def test_slowest_worker_staleness_is_sum_of_relative_speeds(simulate_scheme):
    staleness = simulate_scheme(SCHEME, **FOUR_SPEEDS).to_json()["run"]["by_worker"][
        "staleness_mean"
    ]
    expected = sum(STEP_TIMES[-1] / time for time in STEP_TIMES[:-1])  # 12.4
    assert staleness[3] == pytest.approx(expected, rel=0.05)


def test_scaling_local_steps_by_worker_speed_equalizes_staleness(simulate_scheme):
    result = simulate_scheme(SCHEME, **FOUR_SPEEDS, **{SYNC + "dynamic_steps": True})
    staleness = result.to_json()["run"]["by_worker"]["staleness_mean"]
    assert staleness == pytest.approx([3, 3, 3, 3], rel=0.1)


def test_long_grace_period_gives_same_step_time_as_waiting_for_all_workers(simulate_scheme):
    long_grace = simulate_scheme(SCHEME, **FOUR_SPEEDS, **{SYNC + "grace": "1 h"})
    full_quorum = simulate_scheme(SCHEME, **FOUR_SPEEDS, **{SYNC + "quorum": 4})
    assert long_grace.step_time_s == pytest.approx(full_quorum.step_time_s)
    assert long_grace.run.all_staleness.max == 0
    assert long_grace.run.updates_per_s == pytest.approx(long_grace.run.steps_per_s / 200)


def test_small_quorum_keeps_fast_workers_from_waiting(simulate_scheme):
    # Measured goodput: 84 % with all of 8, 100 % with 1 (arXiv:2604.21428, table 5).
    blocking, non_blocking = (
        simulate_scheme(SCHEME, **HALF_SLOWER, **{SYNC + "quorum": quorum})
        .run.worker_rates[0]
        .compute_fraction
        for quorum in (8, 1)
    )
    assert blocking == pytest.approx(0.84, abs=0.015)
    assert non_blocking > 0.98
