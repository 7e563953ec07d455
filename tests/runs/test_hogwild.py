"""HOGWILD!: what follows from threads that share memory."""

import pytest

from rehearsal import Plan, simulate

S = "synchronization."


@pytest.fixture
def threads():
    """Return the result of some threads on one processor, with some keys changed."""

    def result(count, **changes):
        tables = {
            "model": {"family": "mlp", "widths": [4096, 4096]},
            "batch": {"global": count, "micro": 1},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"scheme": "hogwild"},
            "cluster": {"device": "xeon-8180", "cores": count},
        }
        keys = {key.replace("__", "."): value for key, value in changes.items()}
        return simulate(Plan.from_mapping(tables, keys))

    return result


GIVEN = {"device_step__time": "1 ms"}


def test_one_thread_takes_its_own_step(threads):
    for writes in ("free", "in-turn", "locked"):
        result = threads(1, **GIVEN, synchronization__writes=writes)
        assert result.step_time_s == pytest.approx(1e-3)


def test_threads_whose_samples_touch_almost_nothing_add_up(threads):
    result = threads(16, **GIVEN, synchronization__support=1e-9)
    assert result.run.steps_per_s == pytest.approx(16 / 1e-3, rel=1e-3)


def test_cheap_steps_on_all_weights_gain_little_from_threads(threads):
    # Sixteen weights in a line, which takes longer to come than to be computed with.
    alone = threads(1, device_step__time="5 ms").run.steps_per_s
    together = threads(16, device_step__time="5 ms").run.steps_per_s
    assert together < 4 * alone


def test_steps_that_mostly_read_memory_gain_nothing_from_threads(threads):
    # A long history is read in every step; products of matrices are not, and gain.
    keys = {"synchronization__latency": "0 s"}
    history = {"training__optimizer": "lbfgs", "training__history": 500}
    gains = [
        threads(28, **keys, **more).run.steps_per_s / threads(1, **keys, **more).run.steps_per_s
        for more in (history, {})
    ]
    assert gains[0] == pytest.approx(1, abs=0.1)
    assert gains[1] > 5


def test_no_gradient_is_staler_than_all_other_threads_make_it(threads):
    free = threads(16, **GIVEN).run.all_staleness
    locked = threads(16, **GIVEN, synchronization__writes="locked").run.all_staleness
    assert free.max <= 16
    assert free.mean == pytest.approx(15, rel=0.01)
    assert locked.max == 0


def test_a_lock_for_whole_steps_leaves_the_rate_of_one_thread(threads):
    keys = {"synchronization__support": 1e-9, "synchronization__writes": "locked"}
    result = threads(16, **GIVEN, **keys)
    assert result.run.steps_per_s == pytest.approx(1 / 1e-3, rel=1e-2)


def test_traffic_follows_the_support(threads):
    sent = []
    for support in (1e-5, 2e-5):
        pace = threads(16, **GIVEN, synchronization__support=support).run.paces[0]
        sent.append(pace.sent / pace.steps)
    assert sent[1] == pytest.approx(2 * sent[0], rel=1e-3)


def test_threads_take_unlike_times(threads):
    even = threads(8, **GIVEN, synchronization__writes="in-turn")
    keys = {"synchronization__writes": "in-turn", "cluster__jitter": 0.5}
    noisy = threads(8, **GIVEN, **keys)
    assert noisy.run.waiting > even.run.waiting


def test_collisions_grow_with_threads_and_with_the_square_of_the_support(threads):
    def collisions(count, support):
        result = threads(count, **GIVEN, synchronization__support=support)
        return result.to_json()["run"]["collisions"]

    few = collisions(4, 1e-3)
    assert collisions(4, 2e-3) == pytest.approx(4 * few)
    assert collisions(10, 1e-3) == pytest.approx(3 * few)
    assert collisions(1, 1e-3) == 0
