"""Published claims on how asynchronous training affects convergence."""

from rehearsal.simulator.analyses.learning.training_task import Hyperparameters


def test_excessive_learning_rate_records_a_divergence_time(train):
    curve = train("all-reduce", 2.5)
    assert curve.diverged_at > curve.points[-1].time
    assert curve.reaches(1e-9) is None


def test_asynchronous_sgd_diverges_unless_learning_rate_is_divided_by_staleness(train):
    # Zhang et al., arXiv:1511.05950
    changes = {"cluster__nodes": 16, "batches": 200}
    assert train("asynchronous", 0.5, **changes).diverged_at is not None
    by_staleness = Hyperparameters(is_divided=True)
    staleness_aware = train("asynchronous", 0.5, hyperparameters=by_staleness, **changes)
    synchronous = train("all-reduce", 0.5, **changes)
    assert staleness_aware.final_loss < 2 * synchronous.final_loss + 0.01


def test_outer_momentum_lowers_diloco_loss_but_raises_asynchronous_diloco_loss(train):
    # Liu et al., arXiv:2401.09135: even with equal speeds
    changes = {"period": 8, "batches": 400, "cluster__nodes": 8}
    final_losses = {
        (scheme, momentum): train(
            scheme, 0.05, hyperparameters=Hyperparameters(outer_momentum=momentum), **changes
        ).final_loss
        for scheme in ("diloco", "asynchronous-diloco")
        for momentum in (0.0, 0.9)
    }
    assert final_losses["diloco", 0.9] < final_losses["diloco", 0.0]
    assert final_losses["asynchronous-diloco", 0.9] > final_losses["asynchronous-diloco", 0.0]
