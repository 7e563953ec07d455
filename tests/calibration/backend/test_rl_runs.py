"""GRPO runs under each scheme, with the predicted messages and staleness."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

import torch

from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.models import StageModule, build_module
from rehearsal.calibration.backend.rl.generation import Generator
from rehearsal.calibration.backend.rl.log_probabilities import compute_log_probabilities
from rehearsal.calibration.backend.rl.weight_sync import WeightGatherer
from rehearsal.calibration.backend.runner import run
from rehearsal.calibration.backend.validating.validation import Validation, predict_and_run
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.calibration.backend.small_plans import GPT, LLAMA, MOE, make_plan, with_grpo
from tests.calibration.backend.validating.test_loss_check import use_ranks  # noqa: F401 - a fixture

SEPARATE = {"rollout__gpus": 2, "cluster__gpus_per_node": 4}
ONE_STEP_OFF, ASYNC = (SEPARATE | {"rollout__max_staleness": bound} for bound in (1, 2))
FOUR, FSDP = {"cluster__gpus_per_node": 4}, {"parallelism__zero": 3}
PP, TP = {"parallelism__pipeline": 2}, {"parallelism__tensor": 2}
CASES = {
    "colocated, TP, FSDP": (LLAMA, FOUR | TP | FSDP),
    "colocated, EP, PP": (MOE, FOUR | PP | {"parallelism__expert": 2}),
    "lockstep, PP, tied": (GPT, SEPARATE | PP),
    "lockstep, CP, LoRA": (LLAMA, SEPARATE | {"parallelism__context": 2, "model__lora_rank": 4}),
    "one-step-off, DDP": (LLAMA, ONE_STEP_OFF),
    "asynchronous, ZeRO-2": (LLAMA, ASYNC | {"parallelism__zero": 2, "rollout__max_sequences": 3}),
}
SLOW_GENERATORS = {  # they set the pace, so the mean staleness is below the bound
    "rollout__max_sequences": 1,
    "rollout__response_length": 20,
    "rollout__max_response_length": 30,
    "model__sequence_length": 32,
}
TWO_SMALL_UPDATES = {"rollout__prompts": 2, "batch__global": 4, "model__layers": 2}
SHORT_RUN = ExecutionOptions(steps=2, warm_up=2)


def make_rl_plan(plan_toml, **changes):
    return make_plan(with_grpo(plan_toml), **changes)


@pytest.mark.parametrize("case", CASES)
def test_an_rl_step_sends_the_predicted_messages_within_the_staleness_bound(
    case,
    use_ranks,  # noqa: F811
    stored_ledger,
):
    use_ranks()
    plan = make_rl_plan(CASES[case][0], **TWO_SMALL_UPDATES, **CASES[case][1])
    comparison = predict_and_run(case, plan, SHORT_RUN)
    measured = comparison.measured
    assert comparison.comm_mismatches == []
    stored_ledger.check_comparison(comparison)
    assert any(row.axis.startswith("sync-") for row in measured.comm_table)
    assert case.startswith(measured.to_json()["rollout"]["scheme"])
    assert max(measured.staleness) <= plan.rollout.max_staleness
    # Decoding with a KV cache on synced weights agrees with the trainer's parallel forward pass.
    assert measured.rollout.logprob_gap < 1e-4
    assert "hold the trainer's weights" in Validation([comparison]).text()


@pytest.mark.parametrize(
    "changes",
    [ONE_STEP_OFF, ASYNC, ASYNC | SLOW_GENERATORS],
    ids=["one step off", "asynchronous", "slow generators"],
)
def test_mean_staleness_is_as_predicted_with_timed_compute(changes, use_ranks):  # noqa: F811
    use_ranks()
    plan = make_rl_plan(LLAMA, batch__global=16, **changes)
    comparison = predict_and_run("timed", plan, ExecutionOptions(steps=6, compute="timed"))
    assert comparison.comm_mismatches == []
    predicted = comparison.predicted.rollout.staleness.mean
    assert comparison.measured.mean_staleness == pytest.approx(predicted, abs=0.3)


def without_weight_loading():
    return patch.object(Generator, "load_weights")


def test_a_run_fails_if_the_generators_keep_their_old_weights(use_ranks):  # noqa: F811
    use_ranks(without_weight_loading)
    with pytest.raises(ExecutionError, match="differs from the trainer's"):
        run(make_rl_plan(LLAMA, **SEPARATE), SHORT_RUN)


def test_weight_sync_allocates_nothing_per_parameter_beyond_the_weights():
    plan = freeze_plan(make_plan(LLAMA, cluster__gpus_per_node=1, model__vocabulary=2**27))
    module = build_module(plan.built_model, device="meta")
    num_layers = len(module.layers)
    trainer = SimpleNamespace(
        plan=plan,
        parameters=dict(StageModule(module, range(num_layers)).named_parameters()),
        local_model=SimpleNamespace(shard_dims={}),
        task=SimpleNamespace(device="meta", stage_layer_ranges=[(0, num_layers)]),
        groups=SimpleNamespace(
            dims=plan.parallelism, pp_rank=0, tp_rank=0, has_group=lambda _: False
        ),
    )
    with Recorder({}) as recorder:
        weights = WeightGatherer(trainer, num_buckets=1).gather()
    assert len(weights) == plan.built_model.parameters > 2**31
    assert recorder.peak_bytes < 2**20


def test_ppo_is_refused_before_any_rank_starts():
    with pytest.raises(PlanError, match="PPO's critic is not supported in real runs"):
        run(make_rl_plan(LLAMA, training__objective="ppo"))


def test_log_probabilities_and_their_gradient_equal_those_of_log_softmax():
    generator = torch.Generator().manual_seed(0)
    logits = torch.randn(3, 100, 17, generator=generator).mul(9).requires_grad_()  # three chunks
    targets = torch.randint(17, (3, 100), generator=generator)
    scales = torch.randn(3, 100, generator=generator)

    actual = compute_log_probabilities(None, logits, targets)

    expected = logits.log_softmax(-1).gather(-1, targets[..., None]).squeeze(-1)
    torch.testing.assert_close(actual, expected)
    torch.testing.assert_close(
        *(torch.autograd.grad(y, logits, scales) for y in (actual, expected))
    )
