"""Random plans that once exposed a bug still match one process and the prediction."""

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from tests.calibration.backend.random_plans import (  # noqa: E402
    SMALL_TRANSFORMER,
    random_catalogue_plan,
    random_plan,
)
from tests.calibration.backend.small_plans import MLP, make_plan  # noqa: E402
from tests.oracles.reference_training import max_relative_error  # noqa: E402

# Wider than usual, because some plans have more reductions. On a bias that starts at zero and whose
# updates cancel, this allows an absolute error of 1e-7, one fp32 rounding of a value near 1.
TOLERANCE = 1e-4
REGRESSION_SEEDS = {
    (random_plan, 118): "a TP mesh that the next plan reused",
    (random_plan, 132): "EP, CP and FSDP on the same four ranks",
    (random_plan, 309): "a tied embedding, unevenly sharded over three ranks",
    (random_plan, 326): "TP, CP and interleaved stages without resharding",
    (random_catalogue_plan, 225): "two heads with two target tensors in a pipeline",
    (random_catalogue_plan, 29): "one broadcast per weight and bias in any model",
    (random_catalogue_plan, 35): "a recurrent layer with non-contiguous outputs",
    (random_catalogue_plan, 42): "two heads, of which TP shards one",
}
UNSUPPORTED_PLANS = {
    "model.name": {"model": {"name": "googlenet"}},
    "parallelism.pipeline": {
        "model": {"name": "le2012"},
        "cluster__gpus_per_node": 4,
        "parallelism__tensor": 2,
        "parallelism__pipeline": 2,
    },
    "parallelism.context": {
        "model": {"name": "bert-base", **SMALL_TRANSFORMER},
        "parallelism__context": 2,
    },
    "parallelism.sequence": {"model": {"name": "qwen3-30b-a3b"}, "parallelism__tensor": 2},
    "training.precision": {"cluster__device": "h100-sxm", "training__precision": "fp8"},
}


@pytest.mark.parametrize(("generator", "seed"), REGRESSION_SEEDS)
def test_random_plan_matches_one_process_and_predicted_communication(
    worlds, generator, seed, stored_ledger
):
    plan = generator(seed)
    check_runnable(freeze_plan(plan))
    reports, expected = worlds.train_with_reference(plan)
    assert (
        max(max_relative_error(report.trained_parameters, expected) for report in reports)
        < TOLERANCE
    )
    assert simulate(plan).ledger == build_comm_table(reports)
    stored_ledger.check(plan, build_comm_table(reports))


@pytest.mark.parametrize("key", UNSUPPORTED_PLANS)
def test_unsupported_plan_raises_an_error_that_names_the_offending_key(key):
    with pytest.raises(PlanError) as caught:
        check_runnable(freeze_plan(make_plan(MLP, **UNSUPPORTED_PLANS[key])))
    assert [issue.key for issue in caught.value.faults] == [key]
