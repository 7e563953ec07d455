"""Dense layers split by output feature over DP ranks learn the same as one process."""

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table  # noqa: E402
from tests.calibration.backend.parallelism.test_parallel_layouts import TOLERANCE  # noqa: E402
from tests.calibration.backend.small_plans import MLP, make_plan  # noqa: E402
from tests.oracles.reference_training import max_relative_error  # noqa: E402

SCHEMES = ["all-at-once", "in-turn", "in-slices"]
ALEXNET = {
    "model": {"name": "alexnet", "image": 63, "thinning": 16},
    "batch": {"global": 16, "micro": 4},
}


def make_hybrid_plan(scheme, match="fc[34]", **overrides):
    """Build the plan of an MLP whose layers named by `match` are split by output feature."""
    updates = overrides.pop("updates", "once")
    rule = {"match": match, "split": "neurons", "scheme": scheme, "updates": updates}
    return make_plan(MLP, parallelism__layers=[rule], **overrides)


def assert_matches_reference(worlds, plan):
    reports, expected = worlds.train_with_reference(plan)
    for report in reports:
        assert set(expected) == set(report.trained_parameters)
        assert max_relative_error(report.trained_parameters, expected) < TOLERANCE
    assert simulate(plan).ledger == build_comm_table(reports)
    return reports


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("is_overlapped", [True, False])
def test_column_parallel_dense_layers_on_two_ranks_learn_like_one_process(
    worlds, scheme, is_overlapped
):
    assert_matches_reference(
        worlds, make_hybrid_plan(scheme, synchronization__overlap=is_overlapped)
    )


@pytest.mark.parametrize("scheme", SCHEMES[1:])
def test_updating_dense_layers_after_each_slice_of_a_batch_learns_like_one_process(worlds, scheme):
    """The reference passes the same sample slices through one model, in order."""
    assert_matches_reference(worlds, make_hybrid_plan(scheme, updates="each-portion"))


@pytest.mark.parametrize("scheme", SCHEMES)
def test_column_parallel_dense_layers_on_four_ranks_learn_like_one_process(worlds, scheme):
    """Micro-batches have four samples, so each replica sends one sample per slice."""
    overrides = {
        "model__widths": [16, 32, 16, 32, 12],
        "batch__micro": 4,
        "batch__global": 32,
        "cluster__gpus_per_node": 4,
        "synchronization__bucket": "1 kB",
    }
    updates = "once" if scheme == "all-at-once" else "each-portion"
    assert_matches_reference(
        worlds, make_hybrid_plan(scheme, "fc[234]", updates=updates, **overrides)
    )


def test_alexnet_with_sharded_dense_layers_matches_one_process(worlds):
    """The convolutions are replicated, and the dense layers are split by output feature."""
    rule = {"match": "fc*", "split": "neurons", "scheme": "in-turn"}
    overrides = {
        "model": {"name": "alexnet", "image": 63, "thinning": 8},
        "batch": {"global": 8, "micro": 4},
        "parallelism": {"layers": [{**rule, "updates": "each-portion"}]},
    }
    assert_matches_reference(worlds, make_plan(MLP, **overrides))
