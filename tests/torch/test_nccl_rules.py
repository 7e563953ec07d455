"""Every layout and scheme obeys the rules of CUDA and NCCL; see `nccl_rules`.

To cover a new layout or scheme, add a line to `PLANS`.
"""

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402
from small_plans import FIXED_POINT, GPT, LLAMA, LOCALLY_CONNECTED, MIXTURE, MLP, Worlds, plan_of  # noqa: E402

from rehearsal.calibration.machine import links  # noqa: E402
from rehearsal.calibration.machine.clock import Clock  # noqa: E402
from rehearsal.calibration.machine.shapes import TOY  # noqa: E402
from rehearsal.calibration.machine.sweep import Sweep  # noqa: E402
from rehearsal.calibration.torch_engine import building, optimizers, running, training  # noqa: E402
from rehearsal.calibration.torch_engine.apart import gossip  # noqa: E402
from rehearsal.calibration.torch_engine.apart.plans import own_plan  # noqa: E402
from rehearsal.calibration.torch_engine.device_limits import point_to_point  # noqa: E402
from rehearsal.calibration.torch_engine.errors import RankError, UnrunnableError  # noqa: E402
from rehearsal.calibration.torch_engine.splits import ring_attention  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign  # noqa: E402
from rehearsal.simulator.prediction.runs.schemes.table import SCHEMES  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402
from rehearsal.simulator.primitives.schedules.table import SCHEDULES  # noqa: E402
from tests.torch.nccl_rules import GPU, check, observed  # noqa: E402
from tests.torch.nccl_rules.messages import Call, Wait  # noqa: E402
from tests.torch.nccl_rules.replay import violations_in  # noqa: E402

pytestmark = pytest.mark.xdist_group("nccl rules")


def layout(model, ranks=2, other=None, **parallelism):
    """A plan on one node, with two micro-batches per pipeline stage."""
    keys = {f"parallelism__{key}": value for key, value in parallelism.items()}
    if model not in {MLP, LOCALLY_CONNECTED}:
        layers = parallelism.get("pipeline", 1)
        keys |= {"model__attention": "flash", "model__layers": layers}
    sizes = {"batch__global": 2 * ranks, "batch__micro": 1}
    keys |= {"cluster__devices_per_node": ranks, **sizes, **(other or {})}
    return model, keys


def scheme(name, nodes=2, devices=1, other=None, **synchronization):
    """A plan of an MLP on several nodes."""
    keys = {f"synchronization__{key}": value for key, value in synchronization.items()}
    keys |= {"cluster__nodes": nodes, "cluster__network__link": "infiniband-ndr"}
    keys |= {"synchronization__scheme": name, **(other or {})}
    return layout(MLP, devices, keys | {"batch__global": 2 * nodes * devices})


def schedule(name):
    chunks = {"virtual_stages": 2} if name == "interleaved" else {}
    return layout(MLP, pipeline=2, schedule=name, **chunks)


ON_A_RING = {"cluster__network__topology": "ring"}
SHARDED = {"parallelism__tensor": 2}
FP16 = {"training__precision": "fp16", "training__gradient_precision": "fp32"}
PLANS = {
    "fp16 with experts": layout(MIXTURE, other=FP16, expert=2),
    "autocast": layout(LLAMA, other=FP16 | {"training__parameter_precision": "fp32"}),
    "lora with a chunked loss": layout(
        LLAMA, other={"model__adapter_rank": 4, "model__loss_chunks": 2}, zero=3
    ),
    "one rank": layout(GPT, 1),
    "ddp": layout(MLP),
    "tensor": layout(GPT, tensor=2),
    "sequence": layout(LLAMA, tensor=2, sequence=True),
    "zero-1": layout(MLP, zero=1),
    "zero-2": layout(MLP, zero=2),
    "zero-3": layout(LLAMA, zero=3),
    "hybrid fsdp": layout(MLP, 4, zero=3, shard=2),
    "zero-3 with a whole layer": layout(LLAMA, zero=3, layers=[{"match": "embedding", "zero": 0}]),
    "ring attention": layout(GPT, context=2, context_method="ring"),
    "ring attention of 4": layout(LLAMA, 4, context=4, context_method="ring"),
    "all-gather attention": layout(LLAMA, context=2, context_method="all-gather"),
    "experts": layout(MIXTURE, expert=2),
    "experts with sequence": layout(MIXTURE, tensor=2, sequence=True),
    "fp16": layout(MLP, 2, {"training__precision": "fp16"}, zero=1),
    "neurons": layout(MLP, layers=[{"match": "fc[34]", "split": "neurons"}]),
    "recomputation": layout(LLAMA, recompute="full"),
    "data x pipeline": layout(GPT, 4, pipeline=2),
    "pipeline of 4": layout(MLP, 4, pipeline=4),
    **{f"schedule {name}": schedule(name) for name in SCHEDULES},
    "all-reduce on a graph": scheme("all-reduce", 4, other=ON_A_RING),
    "parameter-server": scheme("parameter-server"),
    "parameter-server, 2 devices": scheme("parameter-server", 1, 2),
    "local-sgd": scheme("local-sgd", period=2),
    "local-sgd by layer": scheme("local-sgd", period=2, by_layer=True),
    "local-sgd, 2 devices": scheme("local-sgd", 2, 2, period=2, workers=2),
    "diloco": scheme("diloco", period=2),
    "asynchronous-diloco": scheme("asynchronous-diloco", period=2),
    "elastic-averaging": scheme("elastic-averaging", period=2),
    "elastic neighbors": scheme("elastic-averaging", 4, period=2, centre="neighbors"),
    "asynchronous": scheme("asynchronous"),
    "downpour": scheme("downpour"),
    "downpour, 2 devices": scheme("downpour", 1, 2, workers=1),
    "stale-synchronous": scheme("stale-synchronous"),
    "backup-workers": scheme("backup-workers"),
    "sandblaster": scheme("sandblaster"),
    "project-adam": scheme(
        "project-adam", copies=1, dedicated_servers=True, server_device="xeon-e5-2670"
    ),
    "halo exchange": layout(LOCALLY_CONNECTED, tensor=2),
    "fixed point": layout(MLP, 2, FIXED_POINT),
    **{
        f"{name}": scheme("all-reduce", compression=name)
        for name in ("fp16", "top-k", "random-k", "one-bit", "power-sgd")
    },
    "compressed pushes": scheme("downpour", compression="random-k"),
    "downpour, tensor": scheme("downpour", 1, 2, SHARDED),
    "sandblaster, tensor": scheme("sandblaster", 1, 2, SHARDED),
    "diloco, fsdp, int8": scheme(
        "diloco", 2, 2, {"parallelism__zero": 3}, period=2, workers=2, payload="int8"
    ),
    "dedicated servers": scheme("parameter-server", 1, 2, dedicated_servers=True),
    "d-psgd": scheme("gossip", 4, exchange="d-psgd"),
    "sgp": scheme("gossip", 4, exchange="sgp"),
    "ad-psgd": scheme("gossip", 4, exchange="ad-psgd"),
}
QUICK = ("ddp", "ring attention", "d-psgd")


def plan_named(name):
    text, changes = PLANS[name]
    return plan_of(text, **changes)


@pytest.fixture(scope="module")
def worlds():
    started = Worlds()
    yield started
    started.close()


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n in QUICK else pytest.mark.slow) for n in PLANS]
)
def test_a_plan_obeys_the_rules(worlds, name):
    checked = check(plan_named(name), worlds=worlds)
    assert checked.violations == []
    assert checked.comparison.unequal == []
    # What --backend gloo refuses must be exactly what Gloo could not carry.
    plan = plan_named(name)
    is_relaxed = plan.synchronization.spec.is_relaxed
    sender = point_to_point(assign(prepare(own_plan(plan) if is_relaxed else plan)), plan)
    assert bool(violations_in(checked.logs, "gloo")) == bool(sender)
    assert all(torch.tensor(checked.comparison.measured.losses).isfinite())


def test_every_scheme_that_may_use_gpus_is_checked():
    checked = {plan_named(name).synchronization.scheme for name in PLANS}
    assert set(SCHEMES) - checked <= {"hogwild"}


def calibration(member):
    if member.rank == 0:
        Sweep(clock=Clock(GPU, repetitions=1), say=lambda _: None).run(TOY)
    return links.measure(GPU, [links.Group(range(member.size), 1)], (64,), member)


@pytest.mark.slow
def test_calibration_obeys_the_rules(worlds):
    answers = worlds.run(partial(observed, calibration, nullcontext), 4)
    _, violations, logs = zip(*answers, strict=True)
    assert not any(violations)
    assert not violations_in(logs)
    assert violations_in(logs, "gloo"), "its sends are of GPU tensors"


def positions_on_the_host():
    real = building.token_places
    return mock.patch.object(building, "token_places", lambda p, _: real(p, "cpu"))


def one_by_one(calls):
    return [call.op(call.tensor, call.peer, call.group) for call in calls]


def unbatched(name):
    module = {"ring": ring_attention, "gossip": gossip}[name]
    changed = SimpleNamespace(**vars(dist) | {"batch_isend_irecv": one_by_one})
    return mock.patch.object(module, "dist", changed)


def norm_on_the_host():
    real = training.gradient_norm
    return mock.patch.object(training, "gradient_norm", lambda *a: real(*a[:2], "cpu"))


def one_parameter_group():
    return mock.patch.object(optimizers, "_by_type", list)


def default_timeout():
    return mock.patch(f"{training.Groups.__module__}.new_group", plain_group)


def plain_group(ranks):
    return dist.new_group(ranks)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("name", "fault", "message"),
    [
        ("ring attention", positions_on_the_host, "mixes host and GPU"),
        slow("all-gather attention", positions_on_the_host, "attention mixes host"),
        slow("experts with sequence", positions_on_the_host, "mixes host and GPU"),
        ("ring attention", partial(unbatched, "ring"), "deadlock"),
        ("d-psgd", partial(unbatched, "gossip"), "deadlock"),
        slow("sgp", partial(unbatched, "gossip"), "deadlock"),
        slow("schedule dualpipe", norm_on_the_host, "some ranks call NCCL"),
        ("ddp", default_timeout, "ignores --timeout"),
    ],
)
def test_the_check_finds_a_fault_that_is_put_back(worlds, name, fault, message):
    found = check(plan_named(name), worlds=worlds, fault=fault).violations
    assert any(message in violation for violation in found), found


@pytest.mark.slow
def test_the_check_finds_an_optimizer_that_mixes_tensor_types(worlds):
    plan = plan_named("zero-3 with a whole layer")
    with pytest.raises(RankError, match=r"_foreach.*mixed torch\.Tensor and DTensor"):
        check(plan, worlds=worlds, fault=one_parameter_group)


@pytest.mark.parametrize(
    "name", ["pipeline of 4", "ring attention", "sgp", "all-reduce on a graph"]
)
def test_sends_of_gpu_tensors_are_refused_under_gloo(name):
    options = running.Options(device="cuda", backend="gloo")
    with pytest.raises(UnrunnableError, match="Gloo cannot send"):
        running.run(plan_named(name), options)


def send(number, peer, op="send", **details):
    return Call(number, op, "0", (0, 1, 2), False, "device", "here", peer, **details)


recv = partial(send, op="recv")
BATCH = {"is_batched": True}
LOGS = {
    "": [[send(0, 1), recv(1, 1)], [recv(0, 0), send(1, 0)], []],
    "deadlock: both send first": [[send(0, 1), recv(1, 1)], [send(0, 0), recv(1, 0)], []],
    "deadlock: first uses form a cycle": [
        [send(0, (rank + 1) % 3), recv(1, (rank - 1) % 3)] for rank in range(3)
    ],
    "deadlock: a first batch lacks a rank": [[send(0, 1, **BATCH)], [recv(0, 0, **BATCH)], []],
    "deadlock: a wait closes a cycle": [
        [send(0, 1), recv(1, 2), send(2, 1), Wait(2), recv(3, 2)],
        [recv(0, 0), send(1, 2), send(2, 2), Wait(2), recv(3, 0)],
        [send(0, 0), recv(1, 1), send(2, 0), Wait(2), recv(3, 1)],
    ],
    "another size or tag": [[send(0, 1, tag=1)], [recv(0, 0, tag=2)], []],
    "only one side is batched": [[send(0, 1, **BATCH)], [recv(0, 0)], []],
    "not matched": [[send(0, 1)], [], []],
}


@pytest.mark.parametrize("name", LOGS)
def test_the_replay_of_handwritten_logs(name):
    found = violations_in(LOGS[name])
    assert bool(found) == bool(name)
    assert all(name.partition(":")[0] in violation for violation in found)


def test_the_replay_refuses_gpu_tensors_sent_by_gloo():
    (found,) = violations_in(LOGS[""], backend="gloo")
    assert "Gloo cannot send" in found
