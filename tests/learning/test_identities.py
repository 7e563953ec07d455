"""What follows from the schemes' algorithms: the same losses, to rounding."""

import pytest

from rehearsal.simulator.analyses.learning import Hyperparameters


def assert_alike(one, other, every=1):
    """Losses after equally many updates, of which the second makes more in a step."""
    first = {point.updates: point.loss for point in one.points}
    second = {p.updates // every: p.loss for p in other.points if p.updates % every == 0}
    both = sorted(first.keys() & second.keys())
    assert len(both) > 20
    assert [second[n] for n in both] == pytest.approx([first[n] for n in both])


@pytest.mark.parametrize(
    ("scheme", "changes", "every"),
    [
        ("parameter-server", {}, 1),
        ("local-sgd", {"period": 1}, 1),
        ("stale-synchronous", {"bound": 0}, 4),
        ("backup-workers", {"backups": 0}, 1),
        ("gossip", {"neighbors": "complete"}, 1),
        ("sandblaster", {"portions": 4, "backup_portions": 0}, 1),
    ],
)
def test_schemes_without_freedom_learn_what_synchronous_steps_do(learnt, scheme, changes, every):
    assert_alike(learnt("all-reduce"), learnt(scheme, **changes), every)


def test_means_after_every_step_take_the_time_of_synchronous_steps(learnt):
    together, apart = learnt("all-reduce"), learnt("local-sgd", period=1)
    assert apart.updates_per_s == pytest.approx(together.updates_per_s, rel=0.02)


def test_diloco_without_momentum_is_local_sgd(learnt):
    plain = Hyperparameters(outer_rate=1.0, outer_momentum=0.0)
    apart, outer = (learnt(scheme, others=plain, period=4) for scheme in ("local-sgd", "diloco"))
    assert_alike(apart, outer)


def test_a_quorum_of_all_is_diloco(learnt):
    outer = learnt("diloco", period=4)
    served = learnt("asynchronous-diloco", period=4, quorum=4)
    assert_alike(outer, served)


def test_a_grace_that_outlasts_all_is_diloco(learnt):
    outer = learnt("diloco", period=4)
    graceful = learnt("asynchronous-diloco", period=4, grace="1 h")
    assert_alike(outer, graceful)


def test_as_many_softsync_updates_as_workers_is_asynchronous(learnt):
    plain, soft = (learnt("asynchronous", 0.1, **keys) for keys in ({}, {"softsync": 4}))
    assert plain.points == soft.points


def test_means_of_groups_of_one_are_means_of_all_after_a_longer_period(learnt):
    rare = learnt("local-sgd", period=4)
    grouped = learnt("local-sgd", period=1, groups=4, global_period=4)
    assert_alike(rare, grouped)


def test_threads_that_write_in_turn_learn_as_much_as_free_ones(learnt):
    # The printed training errors of Niu et al. are the same.
    threads = {"cluster__device": "xeon-8180", "cluster__cores": 4}
    threads |= {"cluster__nodes": 1, "cluster__network": None, "support": 1e-4, "batch__micro": 16}
    free, in_turn = (
        learnt("hogwild", 0.1, writes=writes, **threads) for writes in ("free", "in-turn")
    )
    assert free.final_loss == pytest.approx(in_turn.final_loss, rel=0.01)


@pytest.mark.parametrize("scheme", ["asynchronous", "downpour", "stale-synchronous", "local-sgd"])
def test_a_worker_by_itself_learns_what_one_without_a_scheme_does(learnt, scheme):
    alone, served = (learnt(each, cluster__nodes=1) for each in ("all-reduce", scheme))
    assert_alike(alone, served)


def test_the_same_seed_gives_the_same_curve(learnt):
    changes = {"cluster__jitter": 0.2}
    first, again = (learnt("asynchronous", 0.1, **changes) for _ in range(2))
    assert first.points == again.points


def test_one_thread_gives_the_sequential_trajectory_bit_by_bit(learnt):
    one = {"cluster__nodes": 1, "cluster__network": None, "cluster__cores": 1}
    one["cluster__device"] = "xeon-x5570"
    together, alone = (learnt(scheme, **one) for scheme in ("all-reduce", "hogwild"))
    assert [p.loss for p in alone.points] == [p.loss for p in together.points]
