"""Plans drawn at random: those that found something, and one of many axes."""

import pytest

torch = pytest.importorskip("torch")

from random_plans import TOKENS, draw, draw_network  # noqa: E402
from small_plans import MLP, Worlds, plan_of  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.torch_engine.refusals import refuse  # noqa: E402
from rehearsal.calibration.torch_engine.task import ledger_of  # noqa: E402
from rehearsal.simulator.errors import PlanError  # noqa: E402
from tests.oracles.single_process import deviation  # noqa: E402

# Twice that of the splits: some have more sums, in yet other orders.
ROUNDING = 4e-5
TELLING = {
    (draw, 118): "tensor ranks, whose mesh was taken for that of the next plan",
    (draw, 132): "experts, tokens and states divided among the same four ranks",
    (draw, 309): "the copy of a tied table, whose rows three ranks do not divide",
    (draw, 326): "all axes at once: tensor, context, interleaved stages that stay gathered",
    (draw_network, 225): "two heads, and so two tensors of targets, in a pipeline",
    (draw_network, 29): "broadcasts of each weight and bias, for networks of any kind",
    (draw_network, 35): "a recurrent layer, whose outputs lie in another order",
    (draw_network, 42): "two heads, of which tensor ranks divide one",
}
REFUSED = {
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
    found = Worlds()
    yield found
    found.close()


@pytest.mark.parametrize(("drawn", "seed"), TELLING)
def test_a_random_plan_learns_the_same_and_sends_what_is_predicted(worlds, drawn, seed):
    plan = drawn(seed)
    refuse(plan)
    reports, right = worlds.trained(plan)
    assert max(deviation(each.trained, right) for each in reports) < ROUNDING
    assert simulate(plan).ledger == ledger_of(reports)


@pytest.mark.parametrize("key", REFUSED)
def test_what_is_not_run_is_refused_by_name(key):
    with pytest.raises(PlanError) as caught:
        refuse(plan_of(MLP, **REFUSED[key]))
    assert [fault.key for fault in caught.value.faults] == [key]
