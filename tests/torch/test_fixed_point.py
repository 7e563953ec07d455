"""Fixed-point training: rounding, the experiment of Gupta et al., and DP."""

from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from small_plans import FIXED_POINT, MLP, Worlds, plan_of  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.modules import build, loss  # noqa: E402
from rehearsal.calibration.torch_engine.fixed_point import FixedPoint, round_passes, round_updates  # noqa: E402
from rehearsal.calibration.torch_engine.refusals import refuse  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign, ledger_of  # noqa: E402
from rehearsal.calibration.torch_engine.training import train  # noqa: E402
from rehearsal.simulator.analyses.learning.problems.digits import read_digits  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402
from tests.oracles.single_process import deviation  # noqa: E402


def stochastic(fraction):
    return FixedPoint(torch.int16, fraction, torch.Generator().manual_seed(0))


def test_stochastic_rounding_is_unbiased_and_saturates():
    rounded = stochastic(8)(torch.full((40_000,), -0.25 / 256))
    assert set(rounded.tolist()) == {0.0, -1 / 256}
    assert float(rounded.mean()) == pytest.approx(-0.25 / 256, rel=0.03)
    exact = stochastic(8)(torch.tensor([1e6, -1e6, 127.5]))
    assert exact.tolist() == [128 - 1 / 256, -128, 127.5]


def digits_loss(rounding, steps=400):
    """Loss on all digits after SGD with batches of 100 and a rate of 0.1."""
    pixels, digits = map(torch.tensor, read_digits())
    pixels = pixels.float()
    model = plan_of(MLP, model__widths=[65, 64, 10]).build_model()
    network = build(model)
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    if rounding is not None:
        round_passes(network.layers, rounding)
        round_updates(optimizer, rounding)
    generator = torch.Generator().manual_seed(0)
    for batch in torch.randint(len(digits), (steps, 100), generator=generator):
        optimizer.zero_grad()
        loss(model)(network(pixels[batch]), digits[batch]).backward()
        optimizer.step()
    with torch.no_grad():
        return float(loss(model)(network(pixels), digits))


def test_stochastic_rounding_learns_where_round_to_nearest_stalls():
    """With 8 fractional bits, most updates are below half of the resolution."""
    exact = digits_loss(None)
    assert exact < 0.3
    assert digits_loss(stochastic(8)) < 1.2 * exact
    assert digits_loss(FixedPoint(torch.int16, 8, None)) > 0.8 * np.log(10)


def test_replicas_send_16_bit_words_and_stay_on_the_grid():
    fraction = 12
    plan = plan_of(MLP, **FIXED_POINT, training__fraction=fraction)
    plan = plan.replace({"synchronization.bucket": "2 kB"})
    refuse(plan)
    options = {"warm_up": 2, "steps": 0, "keeps_parameters": True}
    worlds = Worlds()
    try:
        reports = worlds.run(partial(train, assign(prepare(plan), **options)), 2)
        right = worlds.learnt(assign(prepare(plan_of(MLP)), **options))
    finally:
        worlds.close()
    (row,) = ledger_of(reports)
    assert row.bytes == 2 * plan.build_model().parameters
    assert simulate(plan).ledger == (row,)
    assert deviation(reports[0].trained, reports[1].trained) == 0
    for name, values in reports[0].trained.items():
        assert not (values * 2**fraction % 1).any()
        assert abs(values - right[name]).mean() < 2 * 2**-fraction


@pytest.mark.parametrize(
    ("key", "value"), [("training.optimizer", "adam"), ("parallelism.tensor", 2)]
)
def test_what_fixed_point_cannot_run_is_refused_by_its_key(key, value):
    with pytest.raises(PlanError) as caught:
        refuse(plan_of(MLP, **FIXED_POINT).replace({key: value}))
    assert [fault.key for fault in caught.value.faults] == [key]
