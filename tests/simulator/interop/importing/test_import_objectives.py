"""DPO and its kin import with their pairs and reference, or are refused; DPO exports to TRL."""

import pytest

from rehearsal import Plan, PlanError, export_plan, simulate
from tests.simulator.interop.importing.helpers import has_warning, import_files

TRL = "python {} --model_name_or_path Qwen/Qwen2.5-0.5B-Instruct --max_length 1024 {}\n"
AXOLOTL = "base_model: Qwen/Qwen2.5-7B\nsequence_len: 1024\nadapter: lora\nlora_r: 8\n"
LLAMA_FACTORY = "model_name_or_path: Qwen/Qwen2.5-7B\ntemplate: qwen\nfinetuning_type: lora\n"
TORCHTUNE = "model: {_component_: torchtune.models.llama3_2.llama3_2_1b}\nbatch_size: 2\n"
TEACHER = "--teacher_model_name_or_path Qwen/Qwen2.5-7B-Instruct"


def load(folder, text):
    name = "job.sh" if text.startswith(("python", "trl", "swift")) else "job.yaml"
    return import_files(folder, {name: text})


@pytest.mark.parametrize(
    ("text", "objective", "reference"),
    [
        (TRL.format("dpo.py", "--precompute_ref_log_probs true"), "dpo", "precomputed"),
        (TRL.format("train.py", "--beta 0.1"), "dpo", None),
        (TRL.format("run_orpo.py", "--beta 0.1"), "dpo", False),
        (TRL.format("cpo.py", "--loss_type simpo"), "dpo", False),
        (TRL.format("reward_modeling.py", ""), "dpo", False),
        (TRL.format("gkd.py", TEACHER), "distillation", "qwen2.5-7b"),
        (TRL.format("sft.py", "--beta 0.9"), "supervised", None),
        (TRL.format("train_on_distill_data.py", ""), "supervised", None),
        ("trl dpo --model_name_or_path Qwen/Qwen2.5-7B --use_peft --lora_r 8\n", "dpo", None),
        ("swift rlhf --rlhf_type simpo --model Qwen/Qwen2.5-7B\n", "dpo", False),
        (AXOLOTL + "rl: dpo\n", "dpo", None),
        (AXOLOTL + "rl: ipo\nrl_adapter_ref_model: true\n", "dpo", "copy"),
        (AXOLOTL + "rl: orpo\n", "dpo", False),
        (LLAMA_FACTORY + "stage: dpo\npref_loss: sigmoid\npref_beta: 0.1\n", "dpo", None),
        (LLAMA_FACTORY + "stage: dpo\npref_loss: simpo\n", "dpo", False),
        (LLAMA_FACTORY + "stage: dpo\nref_model: saves/sft\n", "dpo", "copy"),
        (LLAMA_FACTORY + "stage: sft\npref_beta: 0.1\n", "supervised", None),
        (TORCHTUNE + "loss: {_component_: torchtune.rlhf.loss.DPOLoss}\n", "dpo", None),
        (
            TORCHTUNE + "teacher_model: {_component_: torchtune.models.llama3_1.llama3_1_8b}\n",
            "distillation",
            "llama3-8b",
        ),
    ],
)
def test_the_objective_and_reference_of_a_job(tmp_path, text, objective, reference):
    training = load(tmp_path, text).plan.training
    assert (training.objective, training.reference_model) == (objective, reference)


def test_a_dpo_job_that_fits_as_supervised_training_runs_out_of_memory(tmp_path):
    options = "--per_device_train_batch_size 8 --beta 0.1 --bf16 false"
    imported = load(
        tmp_path, TRL.format("train_dpo.py", f"{options} --gradient_checkpointing false")
    )
    plan = imported.plan.replace({"cluster.device": "a100-sxm4-80gb"})
    assert simulate(plan).fits == "no"
    assert simulate(plan.replace({"training.objective": "supervised"})).fits == "yes"


@pytest.mark.parametrize(
    "text",
    [
        TRL.format("kto.py", ""),
        TRL.format("online_dpo.py", ""),
        AXOLOTL + "rl: kto\n",
        AXOLOTL + "rl: something_new\n",
        LLAMA_FACTORY + "stage: kto\n",
        TRL.format("gkd.py", "--teacher_model_name_or_path ./ours"),
    ],
)
def test_a_method_that_no_plan_expresses_is_refused(tmp_path, text):
    with pytest.raises(PlanError, match=r"--set training\."):
        _ = load(tmp_path, text).plan


def test_ligers_cross_entropy_does_not_apply_to_llama_factorys_pairs(tmp_path):
    plan = load(tmp_path, LLAMA_FACTORY + "stage: dpo\nenable_liger_kernel: true\n").plan
    assert (plan.model.kernels, plan.model.fused_loss) == ("liger", False)


def test_on_policy_distillation_warns_that_generation_is_missing(tmp_path):
    assert has_warning(load(tmp_path, TRL.format("gkd.py", TEACHER)), "generation")


DPO_PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "sequence_length": 1024, "fused_loss": True},
        "batch": {"global": 32, "micro": 2},
        "training": {"library": "hf-fsdp", "objective": "dpo", "reference_model": "precomputed"},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
)


@pytest.mark.parametrize("target", ["trl", "deepspeed"])
def test_dpo_exports_the_arguments_of_trls_script(target):
    text = export_plan(DPO_PLAN, target)
    assert "dpo.py" in text
    assert "--per_device_train_batch_size 2" in text
    assert "--precompute_ref_log_probs true" in text


@pytest.mark.parametrize(
    ("changes", "target", "message"),
    [
        ({}, "torchtitan", "has no dpo objective; use --to trl"),
        ({}, "megatron-lm", "has no dpo objective"),
        ({"training.objective": "distillation"}, "trl", "has no distillation objective"),
        ({"training.reference_model": False}, "trl", 'takes true or "precomputed"'),
    ],
)
def test_an_export_never_drops_the_objective(changes, target, message):
    with pytest.raises(PlanError, match=message):
        export_plan(DPO_PLAN.replace(changes), target)


@pytest.mark.parametrize(
    ("target", "changes"),
    [
        ("trl", {"objective": "dpo"}),
        ("trl", {"objective": "dpo", "tool": "trl", "reference_model": "precomputed"}),
        ("trl", {"tool": "trl"}),
        ("trl", {"model.task": "sequence-classification", "model.num_labels": 3}),
        ("deepspeed", {"objective": "dpo", "library": "deepspeed"}),
    ],
)
def test_an_export_keeps_its_objective_and_loss(target, changes, tmp_path):
    keys = {
        "model.name": "qwen2.5-1.5b",
        "model.sequence_length": 1024,
        "batch.global": 64,
        "batch.micro": 2,
        "library": "hf-fsdp",
        "cluster.device": "h100",
        "cluster.gpus_per_node": 8,
    }
    plan = Plan(**keys | changes)
    name = "job.yaml" if target == "trl" else "job.json"
    imported = import_files(tmp_path, {name: export_plan(plan, target)}).plan
    assert imported.training.objective == plan.training.objective
    before, after = simulate(plan), simulate(imported)
    assert after.step_time_s == pytest.approx(before.step_time_s, rel=1e-3)
    assert after.memory.total == pytest.approx(before.memory.total, rel=1e-3)
