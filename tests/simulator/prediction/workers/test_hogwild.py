"""Analytical properties of HOGWILD! threads on shared memory."""

import pytest

from rehearsal import Plan, simulate

SYNC = "synchronization."


@pytest.fixture
def simulate_threads():
    """Return a function that simulates some threads on one CPU, with overrides."""

    def simulate_with(num_threads, **changes):
        plan_data = {
            "model": {"family": "mlp", "widths": [4096, 4096]},
            "batch": {"global": num_threads, "micro": 1},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"scheme": "hogwild"},
            "cluster": {"device": "xeon-8180", "cores": num_threads},
        }
        overrides = {key.replace("__", "."): value for key, value in changes.items()}
        return simulate(Plan.from_mapping(plan_data, overrides))

    return simulate_with


FIXED_STEP_TIME = {"device_step__time": "1 ms"}


def test_single_thread_has_no_overhead(simulate_threads):
    for writes in ("free", "in-turn", "locked"):
        result = simulate_threads(1, **FIXED_STEP_TIME, synchronization__writes=writes)
        assert result.step_time_s == pytest.approx(1e-3)


def test_throughput_of_sparse_updates_scales_linearly_with_threads(simulate_threads):
    result = simulate_threads(16, **FIXED_STEP_TIME, synchronization__support=1e-9)
    assert result.run.steps_per_s == pytest.approx(16 / 1e-3, rel=1e-3)


def test_dense_cheap_updates_are_limited_by_cache_coherence(simulate_threads):
    # Fetching a cache line of 16 weights takes longer than computing with it.
    single_thread_rate = simulate_threads(1, device_step__time="5 ms").run.steps_per_s
    multi_thread_rate = simulate_threads(16, device_step__time="5 ms").run.steps_per_s
    assert multi_thread_rate < 4 * single_thread_rate


def test_memory_bound_steps_do_not_scale_with_threads(simulate_threads):
    # A long L-BFGS history makes the step memory-bound. GEMMs alone do scale.
    overrides = {"synchronization__latency": "0 s"}
    history = {"training__optimizer": "lbfgs", "training__history": 500}
    speedups = [
        simulate_threads(28, **overrides, **extra_overrides).run.steps_per_s
        / simulate_threads(1, **overrides, **extra_overrides).run.steps_per_s
        for extra_overrides in (history, {})
    ]
    assert speedups[0] == pytest.approx(1, abs=0.1)
    assert speedups[1] > 5


def test_staleness_is_bounded_by_thread_count(simulate_threads):
    lock_free = simulate_threads(16, **FIXED_STEP_TIME).run.all_staleness
    locked = simulate_threads(
        16, **FIXED_STEP_TIME, synchronization__writes="locked"
    ).run.all_staleness
    assert lock_free.max <= 16
    assert lock_free.mean == pytest.approx(15, rel=0.01)
    assert locked.max == 0


def test_global_lock_gives_single_thread_throughput(simulate_threads):
    overrides = {"synchronization__support": 1e-9, "synchronization__writes": "locked"}
    result = simulate_threads(16, **FIXED_STEP_TIME, **overrides)
    assert result.run.steps_per_s == pytest.approx(1 / 1e-3, rel=1e-2)


def test_cache_coherence_traffic_is_proportional_to_fraction_of_weights_touched(simulate_threads):
    bytes_per_step = []
    for support in (1e-5, 2e-5):
        rates = simulate_threads(
            16, **FIXED_STEP_TIME, synchronization__support=support
        ).run.worker_rates[0]
        bytes_per_step.append(rates.sent_bytes_per_s / rates.steps_per_s)
    assert bytes_per_step[1] == pytest.approx(2 * bytes_per_step[0], rel=1e-3)


def test_jitter_increases_round_robin_waiting(simulate_threads):
    baseline = simulate_threads(8, **FIXED_STEP_TIME, synchronization__writes="in-turn")
    overrides = {"synchronization__writes": "in-turn", "cluster__jitter": 0.5}
    noisy = simulate_threads(8, **FIXED_STEP_TIME, **overrides)
    assert noisy.run.wait_fraction > baseline.run.wait_fraction


def test_collisions_grow_with_threads_and_with_square_of_update_density(simulate_threads):
    def collisions(num_threads, support):
        result = simulate_threads(num_threads, **FIXED_STEP_TIME, synchronization__support=support)
        return result.to_json()["run"]["collisions"]

    baseline = collisions(4, 1e-3)
    assert collisions(4, 2e-3) == pytest.approx(4 * baseline)
    assert collisions(10, 1e-3) == pytest.approx(3 * baseline)
    assert collisions(1, 1e-3) == 0
