"""16-bit runs match an fp32 process and the predicted communication."""

import math
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.models import build_module  # noqa: E402
from rehearsal.calibration.backend.parallelism.gradient_reduction import to_local_tensor  # noqa: E402
from rehearsal.calibration.backend.training.mixed_precision import LossScaler  # noqa: E402
from rehearsal.calibration.backend.training.optimizers import make_optimizer  # noqa: E402
from rehearsal.calibration.backend.training.trainer import build_trainer, train  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table, build_task  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, MLP, MOE, make_plan, shorten  # noqa: E402
from tests.oracles.reference_training import params_to_numpy  # noqa: E402

FP16 = {"training__precision": "fp16"}
BF16 = {"training__precision": "bf16", "cluster__device": "a100"}
FP32_GRADIENTS = {"training__gradient_precision": "fp32", "synchronization__bucket": "10 kB"}
AUTOCAST = {**FP32_GRADIENTS, "training__parameter_precision": "fp32", "training__autocast": True}
TP = {"parallelism__tensor": 2}
PP = {"parallelism__pipeline": 2}
CASES = {
    "DDP": (GPT, FP16),
    "fp32 gradients": (GPT, FP16 | FP32_GRADIENTS),
    "fp32 gradients, split backward": (
        GPT,
        FP16 | FP32_GRADIENTS | PP | {"parallelism__schedule": "zb-h1"},
    ),
    "TP": (GPT, FP16 | TP),
    "ZeRO-1": (GPT, FP16 | FP32_GRADIENTS | {"parallelism__zero": 1}),
    "ZeRO-2": (GPT, FP16 | FP32_GRADIENTS | {"parallelism__zero": 2}),
    "FSDP": (GPT, FP16 | {"parallelism__zero": 3}),
    "FSDP of fp16 shards": (
        GPT,
        FP16 | {"parallelism__zero": 3, "training__parameter_precision": "fp16"},
    ),
    "EP": (MOE, FP16 | FP32_GRADIENTS | {"parallelism__expert": 2}),
    "autocast, MLP": (MLP, FP16 | AUTOCAST),
    "autocast, ZeRO-1": (GPT, FP16 | AUTOCAST | {"parallelism__zero": 1}),
    "autocast, TP": (GPT, FP16 | AUTOCAST | TP),
    "autocast, PP": (LLAMA, BF16 | AUTOCAST | PP | {"parallelism__recompute": "full"}),
}


@pytest.mark.parametrize("case", CASES)
def test_mixed_precision_matches_fp32_updates_and_predicted_communication(case, worlds):
    """The error is relative to the update, so a wrong loss scale cannot hide."""
    plan_toml, overrides = CASES[case]
    plan = shorten(make_plan(plan_toml, **overrides))
    task = build_task(build_job(freeze_plan(plan)), warm_up=2, steps=0, return_parameters=True)
    reports = worlds.run(partial(train, task), 2)
    fp32_plan = make_plan(
        plan_toml, batch__global=plan.batch.global_, model__layers=plan.model.layers
    )
    expected = worlds.reference_parameters(replace(task, plan=freeze_plan(fp32_plan)))
    initial = params_to_numpy(build_module(plan.build_model()))
    for report in reports:
        error_norm, update_norm = (
            math.hypot(
                *(
                    np.linalg.norm(weights[name] - expected[name])
                    for name in report.trained_parameters
                )
            )
            for weights in (report.trained_parameters, initial)
        )
        assert error_norm < 0.05 * update_norm
    assert build_comm_table(reports) == tuple(
        sorted(simulate(plan).ledger, key=lambda row: (row.op, row.axis))
    )


def test_fp16_adam_matches_fp32_losses(worlds):
    losses = []
    for overrides in (FP16, {}):
        plan = shorten(make_plan(GPT, training__optimizer="adam", **overrides))
        task = build_task(build_job(freeze_plan(plan)), warm_up=2, steps=1)
        losses.append(worlds.run(partial(train, task), 2)[0].losses)
    assert losses[0] == pytest.approx(losses[1], rel=5e-3)


def overflow_on_rank_1(task, rank_context):
    """Overflow on rank 1, then step normally; return which steps updated, and the loss scale."""
    trainer = build_trainer(task, rank_context)
    original_finish, did_weights_change = trainer.gradient_reducer.finish, []

    def finish_with_overflow():
        original_finish()
        if rank_context.rank == 1:
            last_parameter = [*trainer.parameters.values(), *trainer.local_model.expert_parameters][
                -1
            ]
            to_local_tensor(last_parameter.grad).fill_(math.inf)

    for step_index, hook in enumerate((finish_with_overflow, original_finish)):
        trainer.gradient_reducer.finish = hook
        parameters = trainer.parameters.values()
        before = [to_local_tensor(parameter.detach()).clone() for parameter in parameters]
        trainer.prepare_step(step_index)()
        after = [to_local_tensor(parameter.detach()) for parameter in parameters]
        did_weights_change.append(not all(map(torch.equal, before, after)))
    return did_weights_change, trainer.loss_scaler.scale


@pytest.mark.parametrize(
    ("plan_toml", "overrides"),
    [
        (LLAMA, PP),
        (LLAMA, TP),
        (LLAMA, {"parallelism__zero": 3}),
        (MOE, {"parallelism__expert": 2}),
    ],
    ids=["PP", "TP", "FSDP", "EP"],
)
def test_all_ranks_skip_a_step_that_overflows_on_one_rank(plan_toml, overrides, worlds):
    task = build_task(build_job(freeze_plan(make_plan(plan_toml, **FP16, **overrides))))
    results = worlds.run(partial(overflow_on_rank_1, task), 2)
    assert list(results) == [([False, True], LossScaler().scale / 2)] * 2


@pytest.mark.parametrize(("has_masters", "final_value"), [(True, 0.95), (False, 1.0)])
def test_master_weights_keep_updates_that_bf16_rounds_away(has_masters, final_value):
    """Each of the 100 updates is 0.05 x 0.01, an eighth of bf16's spacing just below 1."""
    plan = make_plan(MLP, **BF16, training__optimizer="sgd", training__master_weights=has_masters)
    weight = torch.nn.Parameter(torch.ones(4, dtype=torch.bfloat16))
    optimizer = make_optimizer(freeze_plan(plan), [weight])
    for _ in range(100):
        weight.grad = torch.full_like(weight, 0.01)
        optimizer.step()
    assert weight.tolist() == pytest.approx([final_value] * 4, abs=2**-8)


def test_master_weights_adopt_parameter_values_overwritten_between_steps():
    weight = torch.nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    optimizer = make_optimizer(freeze_plan(make_plan(MLP, **BF16)), [weight])
    optimizer.reload_changed_weights = True
    weight.data[0] = 3.0
    weight.grad = torch.zeros_like(weight)
    optimizer.step()
    assert weight.tolist() == [3.0, 1.0]
