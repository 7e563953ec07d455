"""Locally connected layers on a grid of ranks: gradients, and halo traffic."""

import pytest

torch = pytest.importorskip("torch")

from small_plans import LOCALLY_CONNECTED, Worlds, plan_of  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.modules import build  # noqa: E402
from rehearsal.calibration.torch_engine.dry_run import dry_run  # noqa: E402
from rehearsal.calibration.torch_engine.refusals import refuse  # noqa: E402
from rehearsal.calibration.torch_engine.task import ledger_of  # noqa: E402
from tests.oracles.single_process import named_values  # noqa: E402

slow = pytest.mark.slow


@pytest.fixture(scope="module")
def worlds():
    started = Worlds()
    yield started
    started.close()


@pytest.mark.parametrize(
    ("tensor", "data"), [(2, 1), pytest.param(4, 1, marks=slow), pytest.param(2, 2, marks=slow)]
)
def test_patches_have_the_gradients_of_one_process(worlds, tensor, data):
    """Maps are 28, 26, 17, 15, 6 and 4 wide, so patches are uneven, and the 10 x 10
    windows read most of a neighbor's patch.
    """
    plan = plan_of(
        LOCALLY_CONNECTED, parallelism__tensor=tensor, cluster__devices_per_node=tensor * data
    )
    refuse(plan)
    reports, right = worlds.trained(plan)
    initial = named_values(build(plan.build_model()))
    for report in reports:
        assert set(report.trained) == set(right)
        for name, trained in report.trained.items():
            update = abs(right[name] - initial[name]).max()
            assert abs(trained - right[name]).max() < 1e-3 * update
    assert simulate(plan).ledger == ledger_of(reports)


@slow
def test_a_dry_run_counts_the_halos_of_inner_patches_too():
    plan = plan_of(LOCALLY_CONNECTED, parallelism__tensor=9, cluster__devices_per_node=9)
    assert dry_run("3 x 3", plan).is_ledger_equal
