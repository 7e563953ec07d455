"""A written plan that names a tool predicts the same as the import of that tool's smallest job."""

import json
import tomllib

import pytest

from rehearsal import Plan, search, simulate
from rehearsal.simulator.planning.libraries.registry import TOOLS
from rehearsal.simulator.prediction.rollout.generators import suggest_generator_fix
from tests.simulator.interop.importing.helpers import has_warning, import_files, plan_value

DENSE, MOE, VISION = "Qwen/Qwen2.5-0.5B", "Qwen/Qwen3-30B-A3B", "Qwen/Qwen2.5-VL-3B-Instruct"
TORCHRUN, SWIFT = "torchrun --nproc_per_node 2", "NPROC_PER_NODE=2"
TRL = f"{TORCHRUN} trl/scripts/sft.py --model_name_or_path {DENSE}"
TRL_GRPO = f"{TRL.replace('sft', 'grpo')} --use_vllm --reward_funcs accuracy"
SWIFT_GRPO = f"rlhf --rlhf_type grpo --model {DENSE} --dataset d --use_vllm --vllm_mode colocate"
LLAMA_FACTORY = f"{TORCHRUN} src/train.py --stage sft --template qwen --bf16 --model_name_or_path"
AXOLOTL = f"base_model: {DENSE}\ndatasets: [d]\n"
TORCHTUNE = "dtype: bf16\nmodel:\n  _component_: torchtune.models.qwen2_5.{}qwen2_5_0_5b\n"
VERL = (
    "python -m verl.trainer.main_ppo trainer.n_gpus_per_node=2 data.train_batch_size=8"
    " actor_rollout_ref.actor.ppo_mini_batch_size=8 actor_rollout_ref.model.path="
)
VERL_TP = "actor_rollout_ref.actor.megatron.tensor_model_parallel_size=2"
OPENRLHF, OPENRLHF_RL = "deepspeed --num_gpus 2 --module openrlhf.cli", "python -m openrlhf.cli"
SLIME = (
    "python train.py --colocate --actor-num-gpus-per-node 2 --rollout-batch-size 8"
    " --rollout-max-response-len 64 --hf-checkpoint"
)
# NeMo-RL has no defaults but its example config. These are the values of `grpo_math_1B.yaml`.
NEMO_RL = {
    "grpo": {"num_prompts_per_step": 2, "num_generations_per_prompt": 16},
    "loss_fn": {"reference_policy_kl_penalty": 0.01},
    "cluster": {"gpus_per_node": 2, "num_nodes": 1},
    "policy": {
        "model_name": DENSE,
        "precision": "bfloat16",
        "max_total_sequence_length": 512,
        "train_global_batch_size": 32,
        "train_micro_batch_size": 4,
        "sequence_packing": {"enabled": True, "train_mb_tokens": 2048},
        "dtensor_cfg": {"enabled": True, "activation_checkpointing": False},
        "generation": {"vllm_cfg": {"tensor_parallel_size": 1, "gpu_memory_utilization": 0.6}},
    },
}
NEMO_RL_MEGATRON = {
    "enabled": True,
    "sequence_parallel": False,
    "gradient_accumulation_fusion": False,
    "optimizer": {"use_distributed_optimizer": True, "use_precision_aware_optimizer": True},
    "distributed_data_parallel_config": {"grad_reduce_in_fp32": False, "overlap_grad_reduce": True},
}
CONFIGS = {
    "axolotl": AXOLOTL,
    "axolotl QLoRA": f"{AXOLOTL}adapter: qlora\n",
    "axolotl FSDP": f"{AXOLOTL}fsdp: [full_shard, auto_wrap]\n",
    "torchtune": TORCHTUNE.format(""),
    "torchtune QLoRA": TORCHTUNE.format("qlora_"),
    "nemo-rl": json.dumps(NEMO_RL),
    "nemo-rl Megatron": json.dumps(
        {**NEMO_RL, "policy": {**NEMO_RL["policy"], "megatron_cfg": NEMO_RL_MEGATRON}}
    ),
}
SCRIPTS = {
    "hf-trainer": f"{TORCHRUN} train.py --model_name_or_path {DENSE} --bf16 --num_train_epochs 1",
    "trl": TRL,
    "trl QLoRA": f"{TRL} --use_peft --load_in_4bit",
    "trl DPO": TRL.replace("sft", "dpo"),
    "trl GRPO": TRL_GRPO,
    "trl GRPO with accumulation": f"{TRL_GRPO} --gradient_accumulation_steps 2",
    **{f"trl-{release}": f"pip install trl=={release}\n{TRL}" for release in ("1.6", "1.14")},
    "ms-swift": f"{SWIFT} swift sft --model {DENSE} --dataset d --quant_bits 4",
    "ms-swift MoE": f"{SWIFT} swift sft --model {MOE} --dataset d",
    "ms-swift vision": f"{SWIFT} swift sft --model {VISION} --dataset d --tuner_type full",
    "ms-swift GRPO": f"{SWIFT} swift {SWIFT_GRPO} --per_device_train_batch_size 4",
    "ms-swift Megatron": f"{SWIFT} megatron sft --model {MOE} --dataset d --tuner_type lora",
    "ms-swift Megatron GRPO": f"{SWIFT} megatron {SWIFT_GRPO}",
    "llama-factory": f"{LLAMA_FACTORY} {DENSE} --finetuning_type full",
    "llama-factory vision": f"{LLAMA_FACTORY} {VISION} --quantization_bit 4",
    "llama-factory tiles": f"{LLAMA_FACTORY} OpenGVLab/InternVL3-8B-hf",
    "verl": f"{VERL}{DENSE}",
    "verl Megatron": f"{VERL}{MOE} --config-name ppo_megatron_trainer {VERL_TP}",
    "verl SFT": f"{TORCHRUN} -m verl.trainer.sft_trainer model.path={DENSE}",
    **{
        f"verl-{release}": f"pip install verl=={release}\n{VERL}{DENSE}"
        for release in ("0.1", "0.3", "0.5", "0.6", "0.8", "0.9.0")
    },
    "openrlhf": f"{OPENRLHF}.train_sft --model.model_name_or_path {DENSE}",
    "openrlhf PPO": f"{OPENRLHF_RL}.train_ppo_ray --actor.model_name_or_path {DENSE}"
    " --train.colocate_all --vllm.num_engines 8 --rollout.batch_size 128",
    "openrlhf-0.10.1": f"{OPENRLHF}.train_sft --pretrain {DENSE} --bf16",
    "slime": f"{SLIME} {DENSE}",
    "slime MoE": f"{SLIME} {MOE}",
    "slime FSDP": f"{SLIME} {DENSE} --train-backend fsdp",
}
WORKLOAD = {
    "model": ("name", "sequence_length", "lora_rank", "quantization", "images_per_sample"),
    "batch": ("global", "micro", "max_tokens"),
    "parallelism": ("tensor",),
    "training": ("library", "tool", "objective"),
    "rollout": ("prompts", "prompt_length", "response_length", "max_response_length"),
    "cluster": ("device", "nodes", "gpus_per_node"),
}
VERL_PLAN = {
    "model": {"name": "qwen2.5-3b"},
    "batch": {"global": 256, "max_tokens": 4096},
    "training": {"library": "hf-fsdp", "tool": "verl", "objective": "grpo"},
    "rollout": {
        "prompts": 128,
        "samples_per_prompt": 8,
        "tensor": 1,
        "memory_fraction": 0.19,
        "prompt_length": 200,
        "response_length": 400,
        "max_response_length": 1024,
    },
    "cluster": {"device": "l40s", "gpus_per_node": 4},
}


def import_job(folder, name, *overrides):
    files = {"job.yaml": CONFIGS[name]} if name in CONFIGS else {"job.sh": SCRIPTS[name]}
    return import_files(folder, files, "cluster.device=h100", *overrides)


def select_workload(imported):
    tables = tomllib.loads(imported.text)
    return {
        name: {key: value for key, value in tables[name].items() if key in keys}
        for name, keys in WORKLOAD.items()
        if name in tables
    }


def test_every_tool_has_a_job():
    assert {name.split()[0] for name in (*CONFIGS, *SCRIPTS)} == set(TOOLS)


@pytest.mark.parametrize("name", [*CONFIGS, *SCRIPTS])
def test_a_written_plan_predicts_as_the_smallest_job(tmp_path, name):
    imported = import_job(tmp_path, name)
    written = Plan.from_mapping(select_workload(imported))
    assert written.training.tool == name.split()[0]
    expected, result = simulate(imported.plan), simulate(written)
    assert result.step_time_s == expected.step_time_s
    assert result.memory_peak_bytes == expected.memory_peak_bytes


@pytest.mark.parametrize(
    "name", [name for name in (*CONFIGS, *SCRIPTS) if "FSDP" not in name and "Megatron" not in name]
)
def test_a_tool_selects_the_library_of_its_smallest_job(tmp_path, name):
    tables = select_workload(import_job(tmp_path, name))
    library = tables["training"].pop("library")
    plan = Plan.from_mapping(tables)
    assert plan.training.library == library
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan


@pytest.mark.parametrize(
    ("tool", "layout", "library"),
    [
        ("trl", {"zero": 3}, "hf-fsdp"),
        ("trl", {"zero": 1}, "deepspeed"),
        ("ms-swift", {"pipeline": 2}, "megatron-lm"),
    ],
)
def test_a_tool_selects_a_library_that_has_the_layout(tool, layout, library):
    tables = {"batch": {"global": 8}, "parallelism": layout, "training": {"tool": tool}}
    plan = Plan.from_mapping({name: VERL_PLAN[name] for name in ("model", "cluster")} | tables)
    assert plan.training.library == library


def test_a_search_keeps_the_library_that_the_tool_selected():
    plan = {
        "model": {"name": "qwen2.5-0.5b", "sequence_length": 512},
        "batch": {"global": 4},
        "training": {"tool": "trl"},
        "cluster": {"device": "h100", "gpus_per_node": 2},
    }
    assert set(search(plan).to_pandas()["parallelism.zero"]) == {0}


def test_verl_gives_generators_its_own_limit_of_sequences():
    plan = Plan.from_mapping(VERL_PLAN)
    assert (plan.rollout.max_sequences, plan.parallelism.recompute) == (256, "full")
    assert simulate(plan).rollout.step.times["generation"] == pytest.approx(22.5, rel=0.01)


def test_a_default_tp_size_that_does_not_divide_the_gpus_is_not_applied():
    plan = Plan.from_mapping(VERL_PLAN).replace({"rollout.tensor": None})
    assert plan.rollout.tensor == 2
    assert plan.replace({"cluster.gpus_per_node": 1}).rollout.tensor is None


@pytest.mark.parametrize(
    ("changes", "key", "value"),
    [
        (
            {"model.name": "t5-base", "model.sequence_length": 512, "model.lora_rank": 8},
            "model.lora_targets",
            None,
        ),
        (
            {"training.tool": "verl", "training.optimizer_in_backward": True},
            "parallelism.fsdp_version",
            2,
        ),
    ],
)
def test_a_default_that_would_make_the_plan_invalid_is_not_applied(changes, key, value):
    tables = {"batch": {"global": 4, "micro": 1}, "training": {"tool": "trl"}}
    plan = Plan.from_mapping({n: VERL_PLAN[n] for n in ("model", "cluster")} | tables, changes)
    assert (plan_value(plan, key), plan.parallelism.recompute) == (value, "full")
    variant = plan.replace({"model.fused_loss": False, "parallelism.zero": 3})
    assert plan_value(variant, key) == value


def test_checkpointing_stays_off_where_that_is_the_tools_default():
    plan = {
        "model": {"name": "llama3-8b", "sequence_length": 8192, "lora_rank": 8},
        "batch": {"global": 1},
        "cluster": {"device": "a100-sxm4-40gb", "gpus_per_node": 1},
    }
    results = [simulate({**plan, "training": {"tool": tool}}) for tool in ("hf-trainer", "axolotl")]
    assert [result.plan.parallelism.recompute for result in results] == ["full", "none"]


@pytest.mark.parametrize(
    ("name", "options", "key", "value"),
    [
        ("verl", "actor_rollout_ref.actor.use_kl_loss=true", "training.reference_model", True),
        ("verl-0.3", "actor_rollout_ref.actor.entropy_coeff=0", "training.entropy_bonus", "none"),
        ("verl SFT", "engine.strategy=fsdp2", "parallelism.fsdp_version", 2),
        ("trl GRPO", "--beta 0.1", "training.reference_model", True),
        ("slime", "--use-kl-loss", "training.reference_model", True),
        ("ms-swift vision", "--freeze_vit false", "model.freeze_vision_encoder", False),
        ("ms-swift Megatron", "--use_distributed_optimizer false", "parallelism.zero", 0),
        ("ms-swift Megatron", "--recompute_granularity none", "parallelism.recompute", "none"),
        ("ms-swift Megatron", "--padding_free false", "batch.padding", "longest"),
    ],
)
def test_an_import_states_where_its_job_departs_from_the_tool(tmp_path, name, options, key, value):
    imported = import_files(tmp_path, {"job.sh": f"{SCRIPTS[name]} {options}"})
    assert plan_value(imported.plan, key) == value


@pytest.mark.parametrize(("release", "recompute"), [("0.18", "none"), ("1.20", "full")])
def test_trls_checkpointing_is_guessed_from_its_release(tmp_path, release, recompute):
    imported = import_files(tmp_path, {"job.sh": f"pip install trl=={release}\n{TRL}"})
    assert has_warning(imported, f'guessed parallelism.recompute = "{recompute}"')


def test_an_import_of_format_1_keeps_its_meaning():
    """Those plans omitted the reference model of a job with a KL term, and FSDP2."""
    old, new = (Plan.from_mapping({**VERL_PLAN, "imported": {"format": n}}) for n in (1, 2))
    assert (old.training.reference_model, old.parallelism.fsdp_version) == (None, 2)
    assert (new.training.reference_model, new.parallelism.fsdp_version) == (False, 1)


@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("verl", "actor_rollout_ref.rollout.max_model_len="),
        ("trl GRPO", "--vllm_max_model_length "),
        ("ms-swift GRPO", "--vllm_max_model_len "),
    ],
)
def test_an_import_reads_vllms_context_or_says_that_it_is_unknown(tmp_path, name, option):
    assert has_warning(import_job(tmp_path, name), "whole context, which is not checked")
    imported = import_files(tmp_path, {"job.sh": f"{SCRIPTS[name]} {option}4096"})
    assert imported.plan.rollout.max_context_length == 4096
    assert not has_warning(imported, "whole context")


def test_vllm_does_not_start_if_its_cache_cannot_hold_the_models_context(tmp_path):
    llama_3b = {
        "model_type": "llama",
        "num_hidden_layers": 28,
        "hidden_size": 3072,
        "num_attention_heads": 24,
        "num_key_value_heads": 8,
        "intermediate_size": 8192,
        "vocab_size": 128256,
        "tie_word_embeddings": True,
        "max_position_embeddings": 131072,
    }
    options = "rollout.tensor_model_parallel_size=1 actor_rollout_ref.model.lora_rank=8"
    files = {"job.sh": f"{VERL}llama actor_rollout_ref.{options}"}
    files["llama/config.json"] = json.dumps(llama_3b)
    result = simulate(import_files(tmp_path, files, "cluster.device=rtx-4090").plan)
    # K and V of 28 layers with 8 heads of 128, in bf16.
    assert result.rollout.generators.min_cache_bytes == 131072 * 2 * 28 * 8 * 128 * 2
    assert not result.rollout.generators.fits
    changes, _ = suggest_generator_fix(result.rollout.resolved)
    assert changes == {"rollout.max_context_length": 32768}
    assert "actor_rollout_ref.rollout.max_model_len=32768" in result.text()
