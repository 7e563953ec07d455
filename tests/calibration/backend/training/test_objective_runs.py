"""DPO and distillation train as one process does, and send the predicted messages."""

from functools import partial
from math import log
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides  # noqa: E402
from rehearsal.calibration.backend.training.objective_training import ObjectiveLossFn  # noqa: E402
from rehearsal.calibration.backend.training.trainer import train  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table, build_task  # noqa: E402
from rehearsal.calibration.backend.validating.dry_run import dry_run  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.results.flops_utilization import hardware_flop  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, MOE, make_plan  # noqa: E402
from tests.calibration.backend.validating.test_loss_check import check, use_ranks  # noqa: E402, F401 - a fixture

DPO = {"training__objective": "dpo"}
DISTILLATION = {
    "training__objective": "distillation",
    "training__reference_model": str(Path(__file__).with_name("teacher.json")),
}
LORA, FSDP = {"model__lora_rank": 4}, {"parallelism__zero": 3}
PP, TP = {"parallelism__pipeline": 2}, {"parallelism__tensor": 2}
CASES = {
    "DPO, FSDP": (LLAMA, DPO | FSDP),
    "DPO, FSDP, LoRA, tied": (GPT, DPO | FSDP | LORA),
    "DPO, PP, LoRA": (LLAMA, DPO | PP | LORA),
    "DPO, SP": (LLAMA, DPO | TP | {"parallelism__sequence": True}),
    "DPO, CP": (LLAMA, DPO | {"parallelism__context": 2}),
    "DPO, EP": (MOE, DPO | {"parallelism__expert": 2}),
    "DPO, ZeRO-2, precomputed": (
        LLAMA,
        DPO | {"parallelism__zero": 2, "training__reference_model": "precomputed"},
    ),
    "teacher, FSDP": (LLAMA, DISTILLATION | FSDP),
    "teacher, PP": (LLAMA, DISTILLATION | PP),
    "teacher, TP": (LLAMA, DISTILLATION | TP),
}


def build_plan(case):
    plan_toml, overrides = CASES[case]
    if "CP" not in case:  # the recorder has no FLOP formula for the CPU's fused attention
        overrides = overrides | {"model__attention": "materialized"}
    return apply_backend_overrides(make_plan(plan_toml, **overrides))


@pytest.mark.parametrize("case", CASES)
def test_ranks_match_the_predicted_messages_and_a_single_process(
    case,
    worlds,
    use_ranks,  # noqa: F811
    stored_ledger,
):
    plan = build_plan(case)
    # DDP rebuilds its buckets in the second step, so the third one is recorded.
    task, result = build_task(build_job(freeze_plan(plan)), warm_up=2, steps=0), simulate(plan)
    reports = worlds.run(partial(train, task), plan.world_size)
    assert result.ledger == build_comm_table(reports)
    stored_ledger.check(plan, build_comm_table(reports))
    if "LoRA" not in case and "CP" not in case:
        assert sum(report.flop for report in reports) == pytest.approx(hardware_flop(result.job))
    use_ranks()
    losses = check(plan)
    assert losses.is_equal, losses
    assert losses.parallel[-1] < losses.parallel[0]
    if case.startswith("DPO") and "precomputed" not in case:  # the policy starts as the reference
        assert losses.parallel[0] == pytest.approx(log(2), abs=1e-5)


def test_a_dry_run_passes_the_teachers_activations_between_stages():
    run = dry_run("teacher", build_plan("teacher, PP"))
    assert run.is_comm_as_predicted
    assert all(abs(states.error) < 0.01 for states in run.model_state_memory)


def test_the_losses_equal_their_definitions():
    generator = torch.Generator().manual_seed(0)
    policy, frozen = torch.randn(2, 4, 5, 7, generator=generator)
    targets = torch.randint(7, (4, 5), generator=generator)
    log_p, log_q = policy.log_softmax(-1), frozen.log_softmax(-1)
    ratios = (log_p - log_q).gather(-1, targets[..., None]).mean((1, 2))
    dpo = -torch.sigmoid(ratios[0::2] - ratios[1::2]).log().mean()
    assert ObjectiveLossFn("dpo")((policy, frozen), targets) == pytest.approx(dpo.item())
    divergence = (log_q.exp() * (log_q - log_p)).sum(-1).mean()
    expected = (divergence - log_p.gather(-1, targets[..., None]).mean()) / 2
    loss = ObjectiveLossFn("distillation")((policy, frozen), targets)
    assert loss == pytest.approx(expected.item())
