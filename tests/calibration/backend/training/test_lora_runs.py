"""LoRA and the chunked loss match one process and the predicted communication."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.models import build_module  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable  # noqa: E402
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_comm_table  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from tests.calibration.backend.small_plans import GPT, LLAMA, MOE, make_plan, shorten  # noqa: E402
from tests.oracles.reference_training import max_relative_error, params_to_numpy  # noqa: E402

LORA = {"model__lora_rank": 4}
LORA_QV = LORA | {"model__lora_targets": ["q_proj", "v_proj"]}
CHUNKED_LOSS = {"model__loss_chunks": 3}
TIED = {"model__tied_embeddings": True}
CASES = {
    "DDP": (LLAMA, LORA | {"synchronization__bucket": "3 kB"}),
    "ZeRO-1": (LLAMA, LORA | {"parallelism__zero": 1}),
    "ZeRO-2": (LLAMA, LORA_QV | {"parallelism__zero": 2}),
    "FSDP": (LLAMA, LORA | {"parallelism__zero": 3}),
    "FSDP, tied and checkpointed": (
        GPT,
        LORA | {"parallelism__zero": 3, "parallelism__recompute": "full"},
    ),
    "PP, tied": (GPT, LORA | {"parallelism__pipeline": 2}),
    "TP": (LLAMA, LORA | {"parallelism__tensor": 2}),
    "SP": (LLAMA, LORA | {"parallelism__tensor": 2, "parallelism__sequence": True}),
    "EP, frozen experts": (MOE, LORA | {"parallelism__expert": 2}),
    "tied": (LLAMA, LORA | TIED),
    "tied, FSDP": (LLAMA, LORA | TIED | {"parallelism__zero": 3}),
    "tied, TP": (LLAMA, LORA | TIED | {"parallelism__tensor": 2}),
    "tied, PP": (LLAMA, LORA | TIED | {"parallelism__pipeline": 2}),
    "chunked loss, frozen head": (LLAMA, LORA_QV | CHUNKED_LOSS),
    "chunked loss, tied head": (GPT, CHUNKED_LOSS),
    "chunked loss, FSDP": (LLAMA, CHUNKED_LOSS | {"parallelism__zero": 3}),
}


@pytest.mark.parametrize("case", CASES)
def test_lora_and_chunked_loss_learn_like_one_process_and_send_the_predicted_messages(
    case, worlds, stored_ledger
):
    plan_toml, overrides = CASES[case]
    plan = apply_backend_overrides(shorten(make_plan(plan_toml, **overrides)))
    assert plan.model.loss_chunks == overrides.get("model__loss_chunks")
    check_runnable(freeze_plan(plan))
    reports, expected = worlds.train_with_reference(plan)
    assert max(max_relative_error(report.trained_parameters, expected) for report in reports) < 2e-5
    assert simulate(plan).ledger == build_comm_table(reports)
    stored_ledger.check(plan, build_comm_table(reports))
    initial = params_to_numpy(build_module(plan.build_model()))
    changed_names = {name for name in initial if not np.array_equal(initial[name], expected[name])}
    if plan.model.lora_rank:
        assert changed_names == {name for name in initial if "adapter" in name}


@pytest.mark.parametrize("targets", ["all", "qkv", ["k_proj", "up_proj", "lm_head"]])
def test_lora_trainable_parameter_count_matches_the_prediction(targets):
    model = make_plan(LLAMA, **LORA, model__lora_targets=targets).build_model()
    parameters = build_module(model, device="meta").parameters()
    assert sum(p.numel() for p in parameters if p.requires_grad) == model.parameters


def test_lora_on_v_proj_changes_attention_values_but_not_queries_or_keys():
    plan = make_plan(LLAMA, **LORA, model__lora_targets=["v_proj"])
    block, qkv_outputs = build_module(plan.build_model()).layers[1], []
    block.qkv_layout.register_forward_hook(lambda _, __, output: qkv_outputs.append(output))
    inputs = torch.randn(2, 8, 32, generator=torch.Generator().manual_seed(0))
    block(inputs)
    torch.nn.init.ones_(block.v_proj_adapter_up.weight)
    block(inputs)
    assert list(map(torch.equal, *qkv_outputs)) == [True, True, False]
