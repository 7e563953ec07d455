"""`validate --library` runs the plan's own job or refuses it, and is recommended only then."""

import pytest

from rehearsal import Plan, PlanError, export_plan, simulate, validate_in_library
from rehearsal.simulator.interop.exporting.exporter import create_job
from rehearsal.simulator.interop.exporting.mock_support import is_accepted_by_mock, match_script
from rehearsal.simulator.interop.exporting.transformers_script import script_settings
from rehearsal.simulator.prediction.resolve import resolve_plan

LORA = Plan.from_mapping(
    {
        "model": {"name": "qwen3-4b", "sequence_length": 2048, "lora_rank": 8},
        "batch": {"micro": 1, "global": 8},
        "parallelism": {"zero": 0, "recompute": "full"},
        "training": {"library": "hf-ddp-5", "tool": "llama-factory"},
        "cluster": {"device": "rtx-4090", "gpus_per_node": 1},
    }
)
DPO = {"training.objective": "dpo"}
MOE = {"model.name": "mixtral-8x7b", "model.layers": 2}
DEEPSPEED = {"training.library": "deepspeed", "parallelism.zero": 2, "cluster.gpus_per_node": 2}
FSDP = {**DEEPSPEED, "training.library": "hf-fsdp", "parallelism.zero": 3}
DROPOUT = {**MOE, "model.lora_targets": "all", "model.lora_dropout": 0.05}


def get_settings(changes):
    plan, _ = match_script(resolve_plan(LORA.replace(changes)))
    return script_settings(create_job(plan.source, "transformers"))


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        *(
            ({**DPO, "training.tool": tool}, "model.fused_loss")
            for tool in ("llama-factory", "ms-swift", "axolotl", "trl-1.14", None)
        ),
        ({**DEEPSPEED, "training.tool": "openrlhf"}, "training.tool"),
        ({**FSDP, "training.tool": "verl"}, "training.tool"),
        ({**FSDP, "training.tool": "nemo-rl"}, "training.tool"),
        ({**MOE, "training.library": "hf-ddp"}, "training.stacked_experts"),
        ({"training.tool": "axolotl", "parallelism.recompute": "none"}, "model.fused_lora"),
    ],
    ids=str,
)
def test_job_that_the_script_does_not_reproduce_is_refused(changes, key):
    plan = LORA.replace(changes)

    with pytest.raises(PlanError, match=f"{key}: --library cannot run"):
        validate_in_library(plan)
    assert not is_accepted_by_mock(resolve_plan(plan))


@pytest.mark.parametrize(
    "changes",
    [{"model.quantization": "int4"}, {"model.fused_loss": True, "model.loss_chunks": 64}, DROPOUT],
    ids=str,
)
def test_plan_that_the_export_refuses_is_not_accepted(changes):
    assert not is_accepted_by_mock(resolve_plan(LORA.replace(changes)))


def test_close_verdict_recommends_no_mock_that_would_refuse_it():
    result = simulate(LORA.replace(DPO), engine="analytical")

    assert result.fits == "close"
    assert "--library" not in result.text()


def test_kernels_that_barely_move_the_peak_are_replaced():
    plan = LORA.replace({"training.tool": "axolotl", "training.attention_kernel": "flash-2"})

    _, changes = match_script(resolve_plan(plan))

    assert changes == {"model.fused_lora": False, "training.attention_kernel": "sdpa"}
    assert is_accepted_by_mock(resolve_plan(plan))


def test_axolotls_fsdp2_job_has_no_master_weights():
    changes = {"training.tool": "axolotl", "parallelism.fsdp_version": 2, "model.lora_rank": None}

    assert get_settings(FSDP | changes)["dtype"] == "bfloat16"
    assert is_accepted_by_mock(resolve_plan(LORA.replace(FSDP | changes)))


def test_trl_gets_the_bf16_adapters_of_qlora():
    settings = get_settings({**DPO, "training.tool": "trl", "model.quantization": "nf4"})

    assert settings["trl"]["arguments"]["bf16"]
    assert not settings["lora"]["autocast_adapter_dtype"]


def test_script_quantizes_the_experts_only_without_adapters():
    changes = {**MOE, "model.quantization": "nf4", "model.quantize_experts": True}
    adapted = LORA.replace({**changes, "model.lora_targets": "all"})

    assert get_settings(changes)["quantization"]["quantize_experts"]
    assert not is_accepted_by_mock(resolve_plan(adapted))


def test_script_adapts_the_experts_that_the_plan_lists():
    settings = get_settings({**MOE, "model.lora_targets": ["q_proj", "experts"]})

    assert settings["lora"]["target_modules"] == ["q_proj"]
    assert settings["lora"]["target_parameters"] == ["experts.gate_up_proj", "experts.down_proj"]


@pytest.mark.parametrize("to", ["transformers", "accelerate", "deepspeed"])
def test_export_refuses_dropout_on_stacked_experts(to):
    plan = LORA.replace(DROPOUT | (DEEPSPEED if to == "deepspeed" else {}))

    with pytest.raises(PlanError, match="PEFT has no dropout on stacked experts"):
        export_plan(plan, to)
    assert "0.05" in export_plan(plan.replace({"model.lora_targets": "attention"}), to)


@pytest.mark.parametrize(
    ("optimizer", "name"),
    [("adam-8bit", "AdamW8bit"), ("adam-4bit", "AdamW4bit"), ("adafactor", "Adafactor")],
)
def test_script_passes_deepspeed_an_optimizer_that_it_lacks(optimizer, name):
    settings = get_settings({**DEEPSPEED, "training.optimizer": optimizer})

    assert settings["optimizer"]["class"].endswith(name)
    assert "optimizer" not in settings["deepspeed"]
    assert settings["deepspeed"]["zero_allow_untested_optimizer"]


def test_script_takes_the_adam_of_deepspeed():
    settings = get_settings(DEEPSPEED)

    assert not settings["optimizer"]
    assert settings["deepspeed"]["optimizer"]["type"].startswith("Adam")


def test_8_bit_adam_under_fsdp2_is_exported_as_that_of_torchao_and_replaced_on_the_mock():
    plan = LORA.replace({**FSDP, "training.optimizer": "adam-8bit"})
    fsdp1 = plan.replace({"parallelism.fsdp_version": 1})

    assert "torchao.optim.AdamW8bit" in export_plan(plan, "transformers")
    assert "adamw_torch_8bit" in export_plan(plan, "accelerate")
    assert "bitsandbytes.optim.AdamW8bit" in export_plan(fsdp1, "transformers")
    assert match_script(resolve_plan(plan))[1] == {"training.optimizer": "adam"}


def test_loss_chunks_under_liger_are_dropped_only_if_the_peak_stays():
    plan = LORA.replace({"model.kernels": "liger", "model.fused_loss": True})
    chunked = plan.replace({"model.loss_chunks": 64})
    evaluated = chunked.replace({"batch.evaluation": 4})  # its logits then set the peak

    assert match_script(resolve_plan(chunked))[1] == {"model.loss_chunks": None}
    with pytest.raises(PlanError, match="nearest job that it can run, remove the key"):
        match_script(resolve_plan(evaluated))
