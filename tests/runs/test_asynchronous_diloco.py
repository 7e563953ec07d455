"""Asynchronous DiLoCo, with the speeds of its authors' notebook and others."""

import pytest

S = "synchronization__"
SCHEME = "asynchronous-diloco"
TIMES = (0.58, 0.75, 1.51, 3.33)  # of a step, in seconds: arXiv:2401.09135, notebook
FOUR = {
    "cluster__nodes": 4,
    "batch__global": 128,
    "cluster__stragglers": [
        {"nodes": [node], "slowdown": time / TIMES[0]} for node, time in enumerate(TIMES) if node
    ],
    S + "period": 50,
}
TWO_KINDS = {  # of eight, half are 18 % slower
    "cluster__stragglers": [{"nodes": [4, 5, 6, 7], "slowdown": 1.18}],
    S + "period": 24,
}


def test_workers_that_do_not_wait_do_as_many_steps_as_they_can(run):
    together, alone = run("diloco", **FOUR).run, run(SCHEME, **FOUR).run
    expected = sum(TIMES[-1] / time for time in TIMES) / 4  # 3.35
    ratio = alone.steps_per_s / together.steps_per_s
    assert ratio == pytest.approx(expected, rel=0.02)
    assert alone.updates_per_s == pytest.approx(alone.steps_per_s / 50)
    assert alone.lost == 0


def test_the_slowest_is_as_stale_as_the_others_are_fast(run):
    stale = run(SCHEME, **FOUR).to_json()["run"]["by_worker"]["staleness_mean"]
    others = sum(TIMES[-1] / time for time in TIMES[:-1])  # 12.4
    assert stale[3] == pytest.approx(others, rel=0.05)


def test_with_dynamic_steps_all_are_as_stale_as_there_are_others(run):
    result = run(SCHEME, **FOUR, **{S + "dynamic_steps": True})
    stale = result.to_json()["run"]["by_worker"]["staleness_mean"]
    assert stale == pytest.approx([3, 3, 3, 3], rel=0.1)


def test_a_long_grace_period_makes_rounds_of_all(run):
    late = run(SCHEME, **FOUR, **{S + "grace": "1 h"})
    together = run(SCHEME, **FOUR, **{S + "quorum": 4})
    assert late.step_time_s == pytest.approx(together.step_time_s)
    assert late.run.all_staleness.max == 0
    assert late.run.updates_per_s == pytest.approx(late.run.steps_per_s / 200)


def test_a_quorum_spares_fast_workers_the_wait_for_slow_ones(run):
    # Measured goodput: 84 % with all of 8, 100 % with 1 (arXiv:2604.21428, table 5).
    blocking, free = (
        run(SCHEME, **TWO_KINDS, **{S + "quorum": quorum}).run.paces[0].computing
        for quorum in (8, 1)
    )
    assert blocking == pytest.approx(0.84, abs=0.015)
    assert free > 0.98
