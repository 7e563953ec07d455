"""Sandblaster: what follows from the algorithm."""

import pytest

from rehearsal.simulator.output.reporting.run import run_text

S = "synchronization__"
FAST = {"cluster__network__bandwidth": "1 TB/s", "cluster__network__latency": "0 s"}
SMALL = {"batch__global": 2560, "batch__micro": 16}
SLOW = {"cluster__stragglers": [{"nodes": [3], "slowdown": 10.0}]}


@pytest.fixture
def sandblaster(run):
    """Return the result of a Sandblaster plan whose portions are small."""

    def result(portions=160, **changes):
        return run("sandblaster", **SMALL | {S + "portions": portions} | changes)

    return result


def test_portions_as_large_as_workers_have_them_make_a_synchronous_step(run):
    # All pull, compute once and push; then the shards step.
    whole = {S + "backup_portions": 0, **FAST}
    result = run("sandblaster", **whole)
    synchronous = run("backup-workers", **{S + "backups": 0, **FAST})
    assert result.run.staleness[0].keys() == {0}
    assert result.step_time_s == pytest.approx(synchronous.step_time_s, rel=0.01)
    slow = run("sandblaster", **whole, **SLOW)
    more = 9 * result.run.step_time_s
    assert slow.step_time_s - result.step_time_s == pytest.approx(more, rel=0.01)


def test_a_batch_takes_all_speeds_together_and_a_portion_at_most(sandblaster):
    even = sandblaster(**FAST)
    slow = sandblaster(**FAST, **SLOW)
    portion = even.run.step_time_s
    rest = even.step_time_s - 160 / 8 * portion
    ideal = 160 / 7.1 * portion + rest
    assert 0 < slow.step_time_s - ideal < portion


def test_backups_spare_the_wait_for_a_slow_portion(sandblaster):
    without = sandblaster(**SLOW, **{S + "backup_portions": 0})
    with_them = sandblaster(**SLOW)
    assert without.run.waiting > 2 * with_them.run.waiting
    assert with_them.step_time_s < without.step_time_s
    assert with_them.run.lost < 8 / 160  # less than a portion a replica


def test_parameters_move_once_a_batch_and_gradients_every_few_portions(sandblaster):
    size = 4 * sandblaster().job.model.parameters
    for every in (4, 20):
        result = sandblaster(**{S + "n_push": every, S + "backup_portions": 0})
        for pace in result.run.paces:
            received = pace.received * result.step_time_s
            assert received == pytest.approx(size, rel=0.01)
            assert pace.sent / pace.received == pytest.approx(20 / every, rel=0.01)


def test_products_of_a_long_history_cost_memory_reads_over_shards(run):
    # Each pair is read twice, and three vectors beside it, on each shard's own part.
    plan = {"training__optimizer": "lbfgs", S + "dedicated_servers": True}
    plan |= FAST

    def step_time(history, servers):
        keys = {"training__history": history, S + "servers": servers}
        return run("sandblaster", **plan, **keys).step_time_s

    one = step_time(110, 1) - step_time(10, 1)
    many = step_time(110, 16) - step_time(10, 16)
    assert one > 1
    assert many == pytest.approx(one / 16, rel=0.05)


def test_noise_is_shared_by_small_portions(sandblaster, run):
    coarse = run("sandblaster", cluster__jitter=0.3, **{S + "backup_portions": 0})
    fine = sandblaster(cluster__jitter=0.3)
    assert fine.run.waiting < coarse.run.waiting / 5


def test_a_dead_replica_costs_no_more_than_its_share_and_a_portion(sandblaster):
    dead = {"cluster__stragglers": [{"nodes": [3], "slowdown": 1e5}]}
    even, without = sandblaster(**FAST), sandblaster(**FAST, **dead)
    most = 8 / 7 * even.step_time_s + 2 * even.run.step_time_s
    assert without.step_time_s < most


def test_a_run_ends_although_some_workers_never_get_a_portion(run):
    """The worker beside the only server does the whole batch while others pull."""
    slow = {"cluster__network__bandwidth": "50 Mbit/s", "synchronization__servers": 1}
    result = run("sandblaster", **slow)
    first, *others = result.run.paces
    assert first.steps > 0
    assert not any(pace.steps for pace in others)
    assert "idle workers             7" in run_text(result.run)
