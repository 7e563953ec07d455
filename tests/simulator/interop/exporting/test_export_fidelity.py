"""An export runs the predicted job, or says where it does not."""

import ast
import json
import shutil

import pytest

from rehearsal import PlanError, export_plan, import_plan, search
from rehearsal.simulator.interop.exporting.export_job import get_plan_value
from tests.simulator.interop.exporting.helpers import job_settings, make_plan, run_script

needs_bash = pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
PYTHON_TARGETS = [("hf-fsdp", "transformers"), ("torchtitan-0.4", None)]
HOSTILE_TEXT = "coding: utf-7 '''\"\"\"\nimport os\rEND_OF_PYTHON\n$(touch made) \\"


def test_megatron_builds_no_dense_attention_mask_for_causal_models():
    option = "--no-create-attention-mask-in-dataloader"

    assert option in export_plan(make_plan("megatron-lm"))
    assert option not in export_plan(make_plan("megatron-lm", "bert-large"))


def test_megatron_fuses_the_permutation_and_forces_balance_only_if_the_plan_does():
    plan = make_plan("megatron-lm", "mixtral-8x7b", parallelism={"expert": 8})
    script, balancing = export_plan(plan), "--moe-router-force-load-balancing"

    assert "--moe-permute-fusion" in script
    assert balancing not in script
    assert "an untrained router" in script
    assert balancing in export_plan(plan.replace(expert_imbalance=1.0))
    assert "--moe-" not in export_plan(make_plan("megatron-lm"))


def test_megatron_exports_gpt_oss_with_sinks_biases_and_alternating_windows():
    script = export_plan(make_plan("megatron-lm", "gpt-oss-20b"))

    for option in ("softmax-type learnable", "window-size 127,0", "window-attn-skip-freq 2"):
        assert f"--{option}\n" in script
    assert "--disable-bias-linear" not in script


@pytest.mark.parametrize("library", ["megatron-bridge", "torchtitan-0.4"])
def test_search_winners_for_gpt_oss_can_be_exported(library):
    plan = make_plan(library, {"name": "gpt-oss-20b", "layers": 2}, nodes=1, batch={"global": 8})

    for candidate in search(plan).ranked[:3]:
        assert "gpt-oss-20b" in export_plan(candidate.plan)


def test_fp32_gradient_reduction_is_applied_by_the_script_and_noted_in_the_accelerate_config():
    plan = make_plan("hf-fsdp", training={"gradient_precision": "fp32"})

    policy = job_settings(export_plan(plan, "transformers"))["fsdp"]["mixed_precision_policy"]

    assert policy == {"param_dtype": "bfloat16", "reduce_dtype": "float32"}
    assert "reduces gradients in bf16" in export_plan(plan)
    assert "reduces gradients" not in export_plan(make_plan("hf-fsdp"))


@pytest.mark.parametrize(
    ("library", "to"),
    [
        *((library, None) for library in ("megatron-lm", "torchtitan", "deepspeed", "hf-ddp")),
        *PYTHON_TARGETS,
    ],
)
@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("model.kernels", "eager"),
        ("model.attention", "materialized"),
        ("model.loss_metrics", 2),
        ("model.tied_embeddings", True),
        ("batch.mean_length", 600),
        ("training.foreach", True),
        ("training.gradient_precision", "fp16"),
        ("synchronization.algorithm", "tree"),
    ],
)
def test_no_setting_is_dropped_silently(library, to, key, value):
    plan = make_plan(library, nodes=1)
    if key == "model.tied_embeddings" and library in {"deepspeed", "hf-ddp"}:
        key, value = "model.sequence_length", 512  # the user's script builds the model

    try:
        text = export_plan(plan.replace({key: value}), to)
    except PlanError as error:
        assert key in str(error)  # noqa: PT017 - an error is one of two right outcomes
    else:
        assert text != export_plan(plan, to)


def test_export_lists_only_the_settings_that_it_does_not_apply():
    changes = {"model.loss_metrics": 2, "training.foreach": True, "model.kernels": "compiled"}

    text = export_plan(make_plan("hf-ddp").replace(changes), "transformers")

    listed = text.partition("does not apply:\n")[2].partition("# Run")[0]
    assert listed == "#   model.loss_metrics = 2\n"


FINE_TUNING_KEYS = (
    *("model.name", "model.sequence_length", "model.lora_rank", "model.quantization"),
    *("model.double_quantization", "model.kernels", "batch.global", "batch.micro"),
    *("training.library", "training.precision", "training.optimizer", "training.attention_kernel"),
    *("training.offload_activations", "parallelism.zero", "parallelism.recompute"),
    *("parallelism.data", "parallelism.fsdp_version"),
)


@pytest.mark.parametrize(
    ("library", "options"),
    [
        ("hf-ddp", "--dtype float32 --gradient_checkpointing"),
        ("hf-ddp-5", "--dtype bfloat16 --attn_implementation flash_attention_2"),
        ("hf-ddp-5", "--use_peft --lora_r 8 --lora_target_modules q_proj v_proj --load_in_4bit"),
        ("hf-fsdp", "--fsdp full_shard --use_liger_kernel --activation_offloading"),
        ("hf-fsdp", "--fsdp 'full_shard offload'"),
        ("deepspeed", "--deepspeed zero3.json --use_peft --lora_r 4 --gradient_checkpointing"),
        ("deepspeed", "--deepspeed zero3.json --optim adamw_8bit --activation_offloading"),
        ("deepspeed", "--deepspeed zero2_offload.json --optim adafactor"),
        ("deepspeed", "--deepspeed zero2.json --optim sgd"),
    ],
)
@pytest.mark.parametrize("gpus", [1, 4])
def test_imported_fine_tuning_job_exports_as_the_same_job(library, options, gpus, tmp_path):
    (tmp_path / "job.sh").write_text(
        f"torchrun --nproc_per_node {gpus} sft.py --model_name Qwen/Qwen3-1.7B --bf16"
        " --max_length 512"
        f" --per_device_train_batch_size 2 --gradient_accumulation_steps 3 {options}"
    )
    plan = import_plan(tmp_path / "job.sh").plan
    path = tmp_path / ("exported.json" if library == "deepspeed" else "exported.yaml")
    path.write_text(export_plan(plan))

    again = import_plan(path).plan

    assert plan.training.library == library
    for key in FINE_TUNING_KEYS:
        assert get_plan_value(again, key) == get_plan_value(plan, key), key
    assert again.build_model().parameters == plan.build_model().parameters


@pytest.mark.parametrize(("library", "to"), PYTHON_TARGETS)
def test_title_stays_a_comment_of_a_python_script(library, to):
    plain, titled = (export_plan(make_plan(library, title=t), to) for t in ("", HOSTILE_TEXT))

    assert ast.dump(ast.parse(titled.encode())) == ast.dump(ast.parse(plain))


@needs_bash
def test_config_text_stays_a_string_in_the_script_that_slurm_writes(tmp_path):
    config = {"model_type": "llama", "num_hidden_layers": 2, "hidden_size": 64, "vocab_size": 64}
    config |= {"num_attention_heads": 2, "intermediate_size": 64, HOSTILE_TEXT: HOSTILE_TEXT + "é"}
    (tmp_path / "config.json").write_text(json.dumps(config))
    plan = make_plan("hf-ddp", {"file": str(tmp_path / "config.json"), "sequence_length": 16})
    script = export_plan(plan, "transformers", slurm=True)

    words = run_script(script, tmp_path, SLURM_JOB_NODELIST="localhost", SLURM_JOB_ID="7")

    settings = job_settings((tmp_path / words[-1]).read_text())
    assert settings["config"][HOSTILE_TEXT] == HOSTILE_TEXT + "é"
    assert not (tmp_path / "made").exists()


def test_torchtitan_recipe_counts_tokens_and_names_the_modules_of_each_stage():
    parallelism = {"pipeline": 2, "stages": [17, 15], "context": 2, "shard": 8}

    job = job_settings(export_plan(make_plan("torchtitan-0.4", parallelism=parallelism)))

    first, last = job["parallelism"]["pipeline_parallel_module_fqns_per_model_part"]
    assert (len(first), last[0], last[-1]) == (18, "layers.17", "lm_head")
    assert job["parallelism"]["data_parallel_shard_degree"] == 4
    assert job["parallelism"]["num_pp_microbatches"] == 32
    assert job["training"]["num_tokens_per_train_step"] == 256 * 8192
    assert (job["context_method"], job["attn_backend"]) == ("all-gather", "flex")


@pytest.mark.parametrize(
    ("to", "model", "changes", "key"),
    [
        ("torchtitan-0.4", "llama3-8b", {"training.precision": "fp8"}, "training.precision"),
        (
            "torchtitan-0.4",
            "llama3.2-1b",
            {"parallelism.pipeline": 2, "parallelism.zero": 3},
            "parallelism.pipeline",
        ),
        ("torchtitan-0.4", "gemma2-2b", {}, "model.name"),
        ("transformers", "resnet50", {}, "model.name"),
        (
            "transformers",
            "llama3-8b",
            {"synchronization.overlap": False},
            "synchronization.overlap",
        ),
        ("transformers", "phi4", {"model.fused_loss": True, "training.ema": True}, "training.ema"),
    ],
)
def test_python_exports_refuse_what_their_library_cannot_run(to, model, changes, key):
    with pytest.raises(PlanError) as raised:
        export_plan(make_plan(None, model).replace(changes), to)

    assert [issue.key for issue in raised.value.faults] == [key]
