"""16-bit runs learn what an fp32 process learns, and send what is predicted."""

import math
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from small_plans import GPT, LLAMA, MIXTURE, MLP, Worlds, plan_of  # noqa: E402

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.modules import build  # noqa: E402
from rehearsal.calibration.torch_engine.mixed_precision import LossScale  # noqa: E402
from rehearsal.calibration.torch_engine.optimizers import make_optimizer  # noqa: E402
from rehearsal.calibration.torch_engine.splits.step_end import local_of  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign, ledger_of  # noqa: E402
from rehearsal.calibration.torch_engine.training import runner_of, train  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402
from tests.oracles.single_process import named_values  # noqa: E402

FP16 = {"training__precision": "fp16"}
BF16 = {"training__precision": "bf16", "cluster__device": "a100"}
WIDE = {"training__gradient_precision": "fp32", "synchronization__bucket": "10 kB"}
AUTOCAST = {**WIDE, "training__parameter_precision": "fp32", "training__autocast": True}
TP = {"parallelism__tensor": 2}
PP = {"parallelism__pipeline": 2}
CASES = {
    "DDP": (GPT, FP16),
    "fp32 gradients": (GPT, FP16 | WIDE),
    "fp32 gradients, split backward": (GPT, FP16 | WIDE | PP | {"parallelism__schedule": "zb-h1"}),
    "TP": (GPT, FP16 | TP),
    "ZeRO-1": (GPT, FP16 | WIDE | {"parallelism__zero": 1}),
    "ZeRO-2": (GPT, FP16 | WIDE | {"parallelism__zero": 2}),
    "FSDP": (GPT, FP16 | {"parallelism__zero": 3}),
    "FSDP of fp16 shards": (
        GPT,
        FP16 | {"parallelism__zero": 3, "training__parameter_precision": "fp16"},
    ),
    "EP": (MIXTURE, FP16 | WIDE | {"parallelism__expert": 2}),
    "autocast, MLP": (MLP, FP16 | AUTOCAST),
    "autocast, ZeRO-1": (GPT, FP16 | AUTOCAST | {"parallelism__zero": 1}),
    "autocast, TP": (GPT, FP16 | AUTOCAST | TP),
    "autocast, PP": (LLAMA, BF16 | AUTOCAST | PP | {"parallelism__recompute": "full"}),
}


@pytest.fixture(scope="module")
def worlds():
    started = Worlds()
    yield started
    started.close()


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_updates_and_ledger_match(case, worlds):
    """The error is relative to the update, so a wrong loss scale cannot hide."""
    text, changes = CASES[case]
    plan = plan_of(text, **changes)
    task = assign(prepare(plan), warm_up=2, steps=0, keeps_parameters=True)
    reports = worlds.run(partial(train, task), 2)
    right = worlds.learnt(replace(task, plan=plan_of(text)))
    first = named_values(build(plan.build_model()))
    for report in reports:
        error, update = (
            math.hypot(*(np.linalg.norm(own[n] - right[n]) for n in report.trained))
            for own in (report.trained, first)
        )
        assert error < 0.05 * update
    assert ledger_of(reports) == tuple(
        sorted(simulate(plan).ledger, key=lambda row: (row.op, row.axis))
    )


def test_fp16_with_adam_has_the_losses_of_fp32(worlds):
    losses = []
    for changes in (FP16, {}):
        plan = plan_of(GPT, training__optimizer="adam", **changes)
        task = assign(prepare(plan), warm_up=2, steps=1)
        losses.append(worlds.run(partial(train, task), 2)[0].losses)
    assert losses[0] == pytest.approx(losses[1], rel=5e-3)


def overflow_on_rank_1(task, member):
    """Whether parameters changed in an overflowing step and the next, and the scale."""
    trainer = runner_of(task, member)
    finish, changed = trainer.sums.finish, []

    def overflow():
        finish()
        if member.rank == 1:
            last = [*trainer.parameters.values(), *trainer.local.experts][-1]
            local_of(last.grad).fill_(math.inf)

    for number, hook in enumerate((overflow, finish)):
        trainer.sums.finish = hook
        own = trainer.parameters.values()
        before = [local_of(each.detach()).clone() for each in own]
        trainer.ready(number)()
        after = [local_of(each.detach()) for each in own]
        changed.append(not all(map(torch.equal, before, after)))
    return changed, trainer.scale.value


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "changes"),
    [
        (LLAMA, PP),
        (LLAMA, TP),
        (LLAMA, {"parallelism__zero": 3}),
        (MIXTURE, {"parallelism__expert": 2}),
    ],
    ids=["PP", "TP", "FSDP", "EP"],
)
def test_all_ranks_skip_a_step_that_overflows_on_one(text, changes, worlds):
    task = assign(prepare(plan_of(text, **FP16, **changes)))
    results = worlds.run(partial(overflow_on_rank_1, task), 2)
    assert list(results) == [([False, True], LossScale().value / 2)] * 2


@pytest.mark.parametrize(("has_masters", "end"), [(True, 0.95), (False, 1.0)])
def test_master_weights_keep_updates_that_bf16_rounds_away(has_masters, end):
    """100 updates of 0.05 x 0.01, each an eighth of bf16's spacing below 1."""
    plan = plan_of(MLP, **BF16, training__optimizer="sgd", training__master_weights=has_masters)
    weight = torch.nn.Parameter(torch.ones(4, dtype=torch.bfloat16))
    optimizer = make_optimizer(plan, [weight])
    for _ in range(100):
        weight.grad = torch.full_like(weight, 0.01)
        optimizer.step()
    assert weight.tolist() == pytest.approx([end] * 4, abs=2**-8)


def test_master_weights_follow_parameters_that_a_scheme_overwrites():
    weight = torch.nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    optimizer = make_optimizer(plan_of(MLP, **BF16), [weight])
    optimizer.reloads = True
    weight.data[0] = 3.0
    weight.grad = torch.zeros_like(weight)
    optimizer.step()
    assert weight.tolist() == [3.0, 1.0]
