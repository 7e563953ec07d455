"""What papers say that relaxed synchronisation does to learning."""

from rehearsal.simulator.analyses.learning import Hyperparameters


def test_a_rate_too_high_diverges_at_a_time(learnt):
    curve = learnt("all-reduce", 2.5)
    assert curve.diverged_at > curve.points[-1].time
    assert curve.reaches(1e-9) is None


def test_asynchronous_workers_need_a_rate_divided_by_staleness(learnt):
    # Zhang et al., arXiv:1511.05950
    changes = {"cluster__nodes": 16, "batches": 200}
    assert learnt("asynchronous", 0.5, **changes).diverged_at is not None
    by_staleness = Hyperparameters(is_divided=True)
    divided = learnt("asynchronous", 0.5, others=by_staleness, **changes)
    together = learnt("all-reduce", 0.5, **changes)
    assert divided.final_loss < 2 * together.final_loss + 0.01


def test_momentum_is_what_hurts_asynchronous_diloco(learnt):
    # Liu et al., arXiv:2401.09135: even with equal speeds
    changes = {"period": 8, "batches": 400, "cluster__nodes": 8}
    loss = {
        (scheme, momentum): learnt(
            scheme, 0.05, others=Hyperparameters(outer_momentum=momentum), **changes
        ).final_loss
        for scheme in ("diloco", "asynchronous-diloco")
        for momentum in (0.0, 0.9)
    }
    assert loss["diloco", 0.9] < loss["diloco", 0.0]
    assert loss["asynchronous-diloco", 0.9] > loss["asynchronous-diloco", 0.0]
