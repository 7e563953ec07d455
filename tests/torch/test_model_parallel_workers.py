"""Relaxed schemes whose workers are model parallel, and quantized DiLoCo payloads.

A sharded worker must learn what the same worker learns on one device.
"""

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from small_plans import GPT, LLAMA, LOCALLY_CONNECTED, MLP, Worlds, plan_of  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.modules import build  # noqa: E402
from rehearsal.calibration.torch_engine.apart.plans import own_plan  # noqa: E402
from rehearsal.calibration.torch_engine.apart.training import train_apart  # noqa: E402
from rehearsal.calibration.torch_engine.measurement import measured_of  # noqa: E402
from rehearsal.calibration.torch_engine.parameter_servers.processes import num_processes  # noqa: E402
from rehearsal.calibration.torch_engine.refusals import refuse  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign  # noqa: E402
from rehearsal.calibration.torch_engine.validation import Comparison  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402
from tests.oracles.single_process import deviation, named_values  # noqa: E402

ROUNDING = 2e-5
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def worlds():
    started = Worlds()
    yield started
    started.close()


def workers(model, count, devices, scheme, mesh=None, *, optimizer="momentum", **keys):
    """A plan with one worker per node."""
    return plan_of(
        model,
        cluster__nodes=count,
        cluster__devices_per_node=devices,
        cluster__network__link="ethernet-10",
        training__optimizer=optimizer,
        parallelism=mesh or {},
        synchronization={"scheme": scheme, "workers": count, **keys},
    )


def run(worlds, plan):
    """Reports of the workers' devices; the ledger must equal the prediction."""
    refuse(plan)
    task = assign(prepare(own_plan(plan)), warm_up=2, steps=1, keeps_parameters=True)
    reports = worlds.run(partial(train_apart, task, plan), num_processes(plan))
    measured = measured_of(plan, 2, reports)
    assert measured.ledger
    assert not Comparison("", simulate(plan), measured).unequal
    return reports[: plan.world_size]


SERVERS = {"servers": 2, "dedicated_servers": True}
PULLED = {
    "downpour, tensor": (MLP, "downpour", {"tensor": 2}, {}),
    "downpour, patches": (LOCALLY_CONNECTED, "downpour", {"tensor": 2}, {}),
    "downpour, tied pipeline": (GPT, "downpour", {"pipeline": 2}, {}),
    "downpour, fsdp": (MLP, "downpour", {"zero": 3}, {"whole_variables": True}),
    "sandblaster, tensor": (MLP, "sandblaster", {"tensor": 2}, {"portions": 2}),
    "sandblaster, data": (MLP, "sandblaster", {}, {"portions": 2}),
}


@pytest.mark.parametrize(
    "case", [pytest.param(n, marks=() if n == "downpour, tensor" else slow) for n in PULLED]
)
def test_one_replica_and_its_servers_learn_like_one_process(worlds, case):
    model, scheme, mesh, keys = PULLED[case]
    plan = workers(model, 1, 2, scheme, mesh, **SERVERS, **keys)
    right = worlds.learnt(assign(prepare(plan_of(model)), warm_up=2, steps=1))
    for report in run(worlds, plan):
        assert deviation(report.trained, right) < ROUNDING


@slow
def test_lbfgs_on_two_servers_takes_the_steps_of_torch_s(worlds):
    plan = workers(MLP, 2, 1, "sandblaster", optimizer="lbfgs", portions=4, servers=2)
    single = plan_of(MLP, training__optimizer="lbfgs")
    right = worlds.learnt(assign(prepare(single), warm_up=2, steps=1))
    assert deviation(named_values(build(plan.build_model())), right) > 1e-2
    for report in run(worlds, plan):
        assert deviation(report.trained, right) < 1e-4


@slow
@pytest.mark.parametrize(
    ("model", "mesh"), [(LLAMA, {"zero": 3}), (MLP, {"tensor": 2})], ids=["fsdp", "tp"]
)
def test_sharded_diloco_workers_learn_like_whole_ones(worlds, model, mesh):
    right, _ = run(worlds, workers(model, 2, 1, "diloco", period=2))
    for report in run(worlds, workers(model, 2, 2, "diloco", mesh, period=2)):
        assert deviation(report.trained, right.trained) < ROUNDING


@pytest.mark.parametrize(("payload", "bits"), [("int8", 8), ("int4", 4)])
def test_an_integer_payload_has_the_size_and_the_error_of_its_bits(worlds, payload, bits):
    """Each of two roundings is off by at most half a level of the largest delta."""
    plan = workers(MLP, 2, 1, "diloco", period=2)
    exact, _ = run(worlds, plan)
    one, other = run(worlds, plan.replace({"synchronization.payload": payload}))
    assert deviation(one.trained, other.trained) == 0
    initial = named_values(build(plan.build_model()))
    update, error = (
        max(abs(values[name] - exact.trained[name]).max() for name in initial)
        for values in (initial, one.trained)
    )
    assert 0 < error < 2 * update / (2 ** (bits - 1) - 1)
    # An all-to-all and an all-gather, each of all parameters and a few scales.
    size = plan.build_model().parameters * bits / 8
    assert one.carried == pytest.approx(2 * size, rel=0.02)
