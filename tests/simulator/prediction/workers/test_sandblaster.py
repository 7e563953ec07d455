"""How Sandblaster's assignment of batch portions to replicas affects time and traffic."""

import pytest

from rehearsal.simulator.output.reporting.workers import format_workers

SYNC = "synchronization__"
FAST_NETWORK = {"cluster__network__bandwidth": "1 TB/s", "cluster__network__latency": "0 s"}
SMALL_PORTIONS = {"batch__global": 2560, "batch__micro": 16}
STRAGGLER = {"cluster__stragglers": [{"nodes": [3], "slowdown": 10.0}]}


@pytest.fixture
def simulate_sandblaster(simulate_scheme):
    """Return a function that simulates a Sandblaster plan with small portions."""

    def simulate_with(portions=160, **changes):
        return simulate_scheme(
            "sandblaster", **SMALL_PORTIONS | {SYNC + "portions": portions} | changes
        )

    return simulate_with


def test_one_batch_portion_per_worker_takes_as_long_as_synchronous_step(simulate_scheme):
    # All pull, compute once and push; then the shards step.
    no_backups = {SYNC + "backup_portions": 0, **FAST_NETWORK}
    result = simulate_scheme("sandblaster", **no_backups)
    synchronous = simulate_scheme("backup-workers", **{SYNC + "overlap": False, **FAST_NETWORK})
    assert result.run.staleness[0].keys() == {0}
    assert result.step_time_s == pytest.approx(synchronous.step_time_s, rel=0.01)
    with_straggler = simulate_scheme("sandblaster", **no_backups, **STRAGGLER)
    extra_time = 9 * result.run.step_time_s
    assert with_straggler.step_time_s - result.step_time_s == pytest.approx(extra_time, rel=0.01)


def test_batch_time_is_within_one_portion_of_perfect_balance(simulate_sandblaster):
    baseline = simulate_sandblaster(**FAST_NETWORK)
    with_straggler = simulate_sandblaster(**FAST_NETWORK, **STRAGGLER)
    portion_time = baseline.run.step_time_s
    overhead = baseline.step_time_s - 160 / 8 * portion_time
    ideal = 160 / 7.1 * portion_time + overhead
    assert 0 < with_straggler.step_time_s - ideal < portion_time


def test_backup_portions_avoid_waiting_for_stragglers(simulate_sandblaster):
    no_backups = simulate_sandblaster(**STRAGGLER, **{SYNC + "backup_portions": 0})
    with_backups = simulate_sandblaster(**STRAGGLER)
    assert no_backups.run.wait_fraction > 2 * with_backups.run.wait_fraction
    assert with_backups.step_time_s < no_backups.step_time_s
    assert with_backups.run.lost_fraction < 8 / 160  # less than a portion a replica


def test_parameters_are_pulled_per_batch_and_gradients_pushed_per_n_push(simulate_sandblaster):
    model_bytes = 4 * simulate_sandblaster().job.model.parameters
    for n_push in (4, 20):
        result = simulate_sandblaster(**{SYNC + "n_push": n_push, SYNC + "backup_portions": 0})
        for rates in result.run.worker_rates:
            received = rates.received_bytes_per_s * result.step_time_s
            assert received == pytest.approx(model_bytes, rel=0.01)
            assert rates.sent_bytes_per_s / rates.received_bytes_per_s == pytest.approx(
                20 / n_push, rel=0.01
            )


def test_lbfgs_history_cost_is_divided_among_servers(simulate_scheme):
    # Each server reads its shard of every history pair twice, plus three vectors.
    base_overrides = {"training__optimizer": "lbfgs", SYNC + "dedicated_servers": True}
    base_overrides |= FAST_NETWORK

    def step_time(history, servers):
        overrides = {"training__history": history, SYNC + "servers": servers}
        return simulate_scheme("sandblaster", **base_overrides, **overrides).step_time_s

    one_server_time = step_time(110, 1) - step_time(10, 1)
    many_servers_time = step_time(110, 16) - step_time(10, 16)
    assert one_server_time > 1
    assert many_servers_time == pytest.approx(one_server_time / 16, rel=0.05)


def test_smaller_batch_portions_reduce_waiting_caused_by_jitter(
    simulate_sandblaster, simulate_scheme
):
    coarse = simulate_scheme("sandblaster", cluster__jitter=0.3, **{SYNC + "backup_portions": 0})
    fine = simulate_sandblaster(cluster__jitter=0.3)
    assert fine.run.wait_fraction < coarse.run.wait_fraction / 5


def test_dead_replica_costs_only_its_throughput_plus_one_batch_portion(simulate_sandblaster):
    dead = {"cluster__stragglers": [{"nodes": [3], "slowdown": 1e5}]}
    baseline, with_dead_replica = (
        simulate_sandblaster(**FAST_NETWORK),
        simulate_sandblaster(**FAST_NETWORK, **dead),
    )
    max_time = 8 / 7 * baseline.step_time_s + 2 * baseline.run.step_time_s
    assert with_dead_replica.step_time_s < max_time


def test_run_terminates_if_some_workers_never_get_a_portion(simulate_scheme):
    """The worker on the only server's node does the whole batch while others pull."""
    slow_network = {"cluster__network__bandwidth": "50 Mbit/s", "synchronization__servers": 1}
    result = simulate_scheme("sandblaster", **slow_network)
    colocated, *remote = result.run.worker_rates
    assert colocated.steps_per_s > 0
    assert not any(rates.steps_per_s for rates in remote)
    assert "idle workers             7" in format_workers(result.run)
