"""Special cases in which two schemes give the same losses, up to rounding."""

import pytest

from rehearsal.simulator.analyses.learning.training_task import Hyperparameters


def assert_same_losses(reference, curve, updates_per_step=1):
    """Compare losses by step; `curve` makes `updates_per_step` updates in each."""
    reference_losses = {point.updates: point.loss for point in reference.points}
    losses = {
        point.updates // updates_per_step: point.loss
        for point in curve.points
        if point.updates % updates_per_step == 0
    }
    common_steps = sorted(reference_losses.keys() & losses.keys())
    assert len(common_steps) > 20
    assert [losses[step] for step in common_steps] == pytest.approx(
        [reference_losses[step] for step in common_steps]
    )


@pytest.mark.parametrize(
    ("scheme", "changes", "updates_per_step"),
    [
        ("parameter-server", {}, 1),
        ("local-sgd", {"period": 1}, 1),
        ("stale-synchronous", {"bound": 0}, 4),
        ("backup-workers", {"backups": 0}, 1),
        ("gossip", {"neighbors": "complete"}, 1),
        ("sandblaster", {"portions": 4, "backup_portions": 0}, 1),
    ],
)
def test_schemes_configured_without_staleness_give_the_losses_of_synchronous_sgd(
    train, scheme, changes, updates_per_step
):
    assert_same_losses(train("all-reduce"), train(scheme, **changes), updates_per_step)


def test_local_sgd_with_period_one_is_as_fast_as_all_reduce(train):
    all_reduce, local_sgd = train("all-reduce"), train("local-sgd", period=1)
    assert local_sgd.updates_per_s == pytest.approx(all_reduce.updates_per_s, rel=0.02)


def test_diloco_without_outer_momentum_gives_the_losses_of_local_sgd(train):
    no_momentum = Hyperparameters(outer_rate=1.0, outer_momentum=0.0)
    local_sgd, diloco = (
        train(scheme, hyperparameters=no_momentum, period=4) for scheme in ("local-sgd", "diloco")
    )
    assert_same_losses(local_sgd, diloco)


def test_asynchronous_diloco_waiting_for_all_workers_gives_the_losses_of_diloco(train):
    diloco = train("diloco", period=4)
    asynchronous = train("asynchronous-diloco", period=4, quorum=4)
    assert_same_losses(diloco, asynchronous)


def test_asynchronous_diloco_with_a_long_grace_period_gives_the_losses_of_diloco(train):
    diloco = train("diloco", period=4)
    asynchronous = train("asynchronous-diloco", period=4, grace="1 h")
    assert_same_losses(diloco, asynchronous)


def test_n_softsync_with_n_equal_to_worker_count_gives_the_losses_of_asynchronous_sgd(train):
    asynchronous, softsync = (train("asynchronous", 0.1, **keys) for keys in ({}, {"softsync": 4}))
    assert asynchronous.points == softsync.points


def test_hierarchical_local_sgd_with_one_worker_per_group_matches_flat_local_sgd(train):
    flat = train("local-sgd", period=4)
    hierarchical = train("local-sgd", period=1, groups=4, global_period=4)
    assert_same_losses(flat, hierarchical)


def test_round_robin_and_lock_free_hogwild_reach_the_same_loss(train):
    # The printed training errors of Niu et al. are the same.
    threads = {"cluster__device": "xeon-8180", "cluster__cores": 4}
    threads |= {"cluster__nodes": 1, "cluster__network": None, "support": 1e-4, "batch__micro": 16}
    lock_free, round_robin = (
        train("hogwild", 0.1, writes=writes, **threads) for writes in ("free", "in-turn")
    )
    assert lock_free.final_loss == pytest.approx(round_robin.final_loss, rel=0.01)


@pytest.mark.parametrize("scheme", ["asynchronous", "downpour", "stale-synchronous", "local-sgd"])
def test_single_worker_matches_plain_sgd_under_any_scheme(train, scheme):
    reference, curve = (train(name, cluster__nodes=1) for name in ("all-reduce", scheme))
    assert_same_losses(reference, curve)


def test_the_same_seed_gives_the_same_loss_curve_despite_jitter(train):
    changes = {"cluster__jitter": 0.2}
    first, second = (train("asynchronous", 0.1, **changes) for _ in range(2))
    assert first.points == second.points


def test_single_thread_hogwild_is_bitwise_equal_to_sequential_sgd(train):
    single_core = {"cluster__nodes": 1, "cluster__network": None, "cluster__cores": 1}
    single_core["cluster__device"] = "xeon-x5570"
    sequential, hogwild = (train(scheme, **single_core) for scheme in ("all-reduce", "hogwild"))
    assert [point.loss for point in hogwild.points] == [point.loss for point in sequential.points]
