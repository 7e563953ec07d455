"""Fixed-point training: stochastic rounding, convergence and data parallelism."""

from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.models import build_module, get_loss_function  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.backend.training.fixed_point import (  # noqa: E402
    FixedPointFormat,
    register_activation_rounding,
    register_update_rounding,
)
from rehearsal.calibration.backend.training.trainer import train  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table, build_task  # noqa: E402
from rehearsal.simulator.analyses.learning.problems.digits_mlp import read_digits  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import FIXED_POINT, MLP, WorldPool, make_plan  # noqa: E402
from tests.oracles.reference_training import max_relative_error  # noqa: E402


def make_stochastic_format(fraction_bits):
    return FixedPointFormat(torch.int16, fraction_bits, torch.Generator().manual_seed(0))


def test_stochastic_rounding_is_unbiased_and_saturates():
    rounded = make_stochastic_format(8)(torch.full((40_000,), -0.25 / 256))
    assert set(rounded.tolist()) == {0.0, -1 / 256}
    assert float(rounded.mean()) == pytest.approx(-0.25 / 256, rel=0.03)
    saturated = make_stochastic_format(8)(torch.tensor([1e6, -1e6, 127.5]))
    assert saturated.tolist() == [128 - 1 / 256, -128, 127.5]


def train_on_digits(rounding, steps=400):
    """Return the loss on all digits after SGD with batch size 100 and lr 0.1."""
    pixels, labels = map(torch.tensor, read_digits())
    pixels = pixels.float()
    model = make_plan(MLP, model__widths=[65, 64, 10]).build_model()
    network = build_module(model)
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    if rounding is not None:
        register_activation_rounding(network.layers, rounding)
        register_update_rounding(optimizer, rounding)
    generator = torch.Generator().manual_seed(0)
    for batch in torch.randint(len(labels), (steps, 100), generator=generator):
        optimizer.zero_grad()
        get_loss_function(model)(network(pixels[batch]), labels[batch]).backward()
        optimizer.step()
    with torch.no_grad():
        return float(get_loss_function(model)(network(pixels), labels))


def test_stochastic_rounding_learns_where_round_to_nearest_stalls():
    """With 8 fractional bits, most updates are below half of the resolution."""
    fp32_loss = train_on_digits(None)
    assert fp32_loss < 0.3
    assert train_on_digits(make_stochastic_format(8)) < 1.2 * fp32_loss
    assert train_on_digits(FixedPointFormat(torch.int16, 8, None)) > 0.8 * np.log(10)


def test_fixed_point_replicas_send_16_bits_and_keep_representable_weights():
    fraction_bits = 12
    plan = make_plan(MLP, **FIXED_POINT, training__fraction=fraction_bits)
    plan = plan.replace({"synchronization.bucket": "2 kB"})
    check_runnable(freeze_plan(plan))
    task_fields = {"warm_up": 2, "steps": 0, "return_parameters": True}
    worlds = WorldPool()
    try:
        reports = worlds.run(
            partial(train, build_task(build_job(freeze_plan(plan)), **task_fields)), 2
        )
        expected = worlds.reference_parameters(
            build_task(build_job(freeze_plan(make_plan(MLP))), **task_fields)
        )
    finally:
        worlds.close()
    (all_reduce_row,) = build_comm_table(reports)
    assert all_reduce_row.bytes == 2 * plan.build_model().parameters
    assert simulate(plan).ledger == (all_reduce_row,)
    assert max_relative_error(reports[0].trained_parameters, reports[1].trained_parameters) == 0
    for name, values in reports[0].trained_parameters.items():
        assert not (values * 2**fraction_bits % 1).any()
        assert abs(values - expected[name]).mean() < 2 * 2**-fraction_bits


@pytest.mark.parametrize(
    ("key", "value"), [("training.optimizer", "adam"), ("parallelism.tensor", 2)]
)
def test_unsupported_fixed_point_setting_raises_an_error_that_names_its_plan_key(key, value):
    with pytest.raises(PlanError) as caught:
        check_runnable(freeze_plan(make_plan(MLP, **FIXED_POINT).replace({key: value})))
    assert [issue.key for issue in caught.value.faults] == [key]
