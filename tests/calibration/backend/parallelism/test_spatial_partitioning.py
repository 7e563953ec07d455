"""Spatially partitioned layers learn what one process does, and send the predicted halos."""

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.models import build_module  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table  # noqa: E402
from rehearsal.calibration.backend.validating.dry_run import dry_run  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from tests.calibration.backend.small_plans import LOCALLY_CONNECTED, make_plan  # noqa: E402
from tests.oracles.reference_training import params_to_numpy  # noqa: E402


@pytest.mark.parametrize(("tp_size", "dp_size"), [(2, 1), (4, 1), (2, 2)])
def test_spatially_partitioned_layers_learn_the_same_weights_as_one_process(
    worlds, tp_size, dp_size
):
    """Patches are uneven, and the 10 x 10 windows read most of a neighbor's patch.

    The feature maps are 28, 26, 17, 15, 6 and 4 wide.
    """
    plan = make_plan(
        LOCALLY_CONNECTED, parallelism__tensor=tp_size, cluster__gpus_per_node=tp_size * dp_size
    )
    check_runnable(freeze_plan(plan))
    reports, expected = worlds.train_with_reference(plan)
    initial = params_to_numpy(build_module(plan.build_model()))
    for report in reports:
        assert set(report.trained_parameters) == set(expected)
        for name, weights in report.trained_parameters.items():
            max_update = abs(expected[name] - initial[name]).max()
            assert abs(weights - expected[name]).max() < 1e-3 * max_update
    assert simulate(plan).ledger == build_comm_table(reports)


def test_dry_run_on_a_3x3_rank_grid_sends_the_predicted_halo_exchanges():
    plan = make_plan(LOCALLY_CONNECTED, parallelism__tensor=9, cluster__gpus_per_node=9)
    assert dry_run("3 x 3", plan).is_comm_as_predicted
