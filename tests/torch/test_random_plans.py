"""Random plans that once exposed a bug, and one that combines many axes."""

import pytest

torch = pytest.importorskip("torch")

from random_plans import TOKENS, draw, draw_network  # noqa: E402
from small_plans import MLP, Worlds, plan_of  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.torch_engine.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.torch_engine.task import build_comm_table  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from tests.oracles.single_process import max_relative_error  # noqa: E402

# Twice the usual tolerance, because some plans have more reductions.
TOLERANCE = 4e-5
REGRESSION_SEEDS = {
    (draw, 118): "tensor ranks, whose mesh was taken for that of the next plan",
    (draw, 132): "experts, tokens and states divided among the same four ranks",
    (draw, 309): "the copy of a tied table, whose rows three ranks do not divide",
    (draw, 326): "all axes at once: tensor, context, interleaved stages that stay gathered",
    (draw_network, 225): "two heads, and so two tensors of targets, in a pipeline",
    (draw_network, 29): "broadcasts of each weight and bias, for networks of any kind",
    (draw_network, 35): "a recurrent layer, whose outputs lie in another order",
    (draw_network, 42): "two heads, of which tensor ranks divide one",
}
UNSUPPORTED_PLANS = {
    "model.name": {"model": {"name": "googlenet"}},
    "parallelism.pipeline": {
        "model": {"name": "le2012"},
        "cluster__devices_per_node": 4,
        "parallelism__tensor": 2,
        "parallelism__pipeline": 2,
    },
    "parallelism.context": {"model": {"name": "bert-base", **TOKENS}, "parallelism__context": 2},
    "parallelism.sequence": {"model": {"name": "qwen3-30b-a3b"}, "parallelism__tensor": 2},
    "training.precision": {"cluster__device": "h100-sxm", "training__precision": "fp8"},
}


@pytest.fixture(scope="module")
def worlds():
    pool = Worlds()
    yield pool
    pool.close()


@pytest.mark.parametrize(("generator", "seed"), REGRESSION_SEEDS)
def test_random_plan_matches_one_process_and_predicted_communication(worlds, generator, seed):
    plan = generator(seed)
    check_runnable(plan)
    reports, expected = worlds.trained(plan)
    assert (
        max(max_relative_error(report.trained_parameters, expected) for report in reports)
        < TOLERANCE
    )
    assert simulate(plan).ledger == build_comm_table(reports)


@pytest.mark.parametrize("key", UNSUPPORTED_PLANS)
def test_unsupported_plan_is_rejected_by_key(key):
    with pytest.raises(PlanError) as caught:
        check_runnable(plan_of(MLP, **UNSUPPORTED_PLANS[key]))
    assert [issue.key for issue in caught.value.faults] == [key]
