"""Gradient compression in real runs, against a dense reference in NumPy."""

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from small_plans import GPT, MLP, Worlds, plan_of  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.torch_engine.apart.plans import own_plan  # noqa: E402
from rehearsal.calibration.torch_engine.apart.training import train_apart  # noqa: E402
from rehearsal.calibration.torch_engine.compression.codecs import ErrorFeedback, ScaledSign  # noqa: E402
from rehearsal.calibration.torch_engine.compression.reductions import Pending  # noqa: E402
from rehearsal.calibration.torch_engine.compression.torch_hooks import PowerSgd  # noqa: E402
from rehearsal.calibration.torch_engine.measurement import measured_of  # noqa: E402
from rehearsal.calibration.torch_engine.refusals import refuse  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign, ledger_of  # noqa: E402
from rehearsal.calibration.torch_engine.training import train  # noqa: E402
from rehearsal.calibration.torch_engine.validation import Comparison  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402
from tests.oracles import compressed_training  # noqa: E402
from tests.oracles.single_process import deviation  # noqa: E402

METHODS = ["fp16", "bf16", "top-k", "random-k", "sign", "one-bit", "power-sgd"]
STEPS = 3
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def worlds():
    started = Worlds()
    yield started
    started.close()


def compressed(method, model=MLP, keys=None, **changes):
    keys = {"compression": method, **(keys or {})}
    if method.endswith("-k"):
        keys["compression_share"] = 0.1
    if method == "power-sgd":
        keys["compression_rank"] = 2
    return plan_of(model, synchronization=keys, **changes)


def run(worlds, plan):
    refuse(plan)
    task = assign(prepare(plan), warm_up=STEPS - 1, steps=0, keeps_parameters=True)
    reports = worlds.run(partial(train, task), plan.world_size)
    assert simulate(plan).ledger == ledger_of(reports)
    return reports


def backward(parameters):
    return parameters[::-1]


def assert_learns(reports, right, method):
    # A cast can round the other way after a difference in the last bit of fp32.
    tolerance = {"bf16": 2e-3, "fp16": 3e-4}.get(method, 2e-5)
    for report in reports:
        assert deviation(report.trained, right) < tolerance


@pytest.mark.parametrize("method", METHODS)
def test_replicas_learn_what_the_reference_does(worlds, method):
    plan = compressed(method)
    order = list if method == "power-sgd" else backward
    right = compressed_training.trained(plan, STEPS, order)
    assert_learns(run(worlds, plan), right, method)


@slow
def test_one_bit_pads_chunks_that_three_ranks_do_not_divide(worlds):
    plan = compressed("one-bit", cluster__devices_per_node=3, batch__global=12)
    right = compressed_training.trained(plan, STEPS, backward)
    assert_learns(run(worlds, plan), right, "one-bit")


@slow
@pytest.mark.parametrize("method", ["top-k", "one-bit"])
def test_nodes_reduce_first_and_compress_shards(worlds, method):
    keys = {"compression_between_nodes": True}
    network = {"link": "ethernet-10"}
    plan = compressed(method, keys=keys, cluster__nodes=2, cluster__network=network)
    right = compressed_training.trained(plan, STEPS, backward, per_node=2)
    assert_learns(run(worlds, plan), right, method)


@pytest.mark.parametrize(
    ("method", "keys", "changes"),
    [
        ("one-bit", {"bucket": "20 kB"}, {}),
        ("top-k", {"overlap": False}, {}),
        ("sign", {}, {"parallelism__zero": 1, "parallelism__overlap_gather": False}),
    ],
)
def test_replicas_stay_identical_and_send_what_is_predicted(worlds, method, keys, changes):
    one, other = run(worlds, compressed(method, GPT, keys, model__layers=1, **changes))
    assert deviation(one.trained, other.trained) == 0


@pytest.mark.parametrize("method", ["top-k", "random-k", "sign"])
def test_a_worker_compresses_what_it_pushes(worlds, method):
    keys = {"scheme": "downpour"}
    plan = compressed(method, keys=keys, cluster__devices_per_node=1, batch__global=8)
    refuse(plan)
    task = assign(prepare(own_plan(plan)), warm_up=STEPS - 2, steps=1, keeps_parameters=True)
    reports = worlds.run(partial(train_apart, task, plan), 2)
    assert_learns(reports[:1], compressed_training.trained(plan, STEPS), method)
    assert not Comparison("", simulate(plan), measured_of(plan, 2, reports)).unequal


def after_an_overflow(member):
    reduction = PowerSgd(2, [torch.Size((3, 2))], torch.distributed.group.WORLD)
    for values in (torch.full((6,), torch.inf), torch.tensor([1.0, 0, 0, 2, 3, 1])):
        Pending(reduction(values)).wait()
    return values.tolist()


def test_power_sgd_of_full_rank_is_exact_after_an_overflow(worlds):
    for values in worlds.run(after_an_overflow, 2):
        assert values == pytest.approx([2, 0, 0, 4, 6, 2], abs=1e-4)


def test_an_overflow_does_not_stay_in_the_error():
    codec = ErrorFeedback(ScaledSign())
    overflowed = codec.decode(codec.encode(torch.tensor([torch.inf, 1.0])), 2)
    assert not overflowed.isfinite().any()
    assert codec.decode(codec.encode(torch.tensor([1.0, -3.0])), 2).tolist() == [2, -2]
