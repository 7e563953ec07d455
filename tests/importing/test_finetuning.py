"""Axolotl, LLaMA-Factory, torchtune, accelerate and Trainer command lines."""

import json

import pytest

from rehearsal import PlanError, export_plan, import_plan, simulate
from tests.importing.jobs import imported, values, warned

AXOLOTL = """base_model: meta-llama/Meta-Llama-3-8B
adapter: lora
lora_r: 16
lora_alpha: 32
lora_target_linear: true
lora_target_modules:
sequence_len: 4096
sample_packing: true
micro_batch_size: 2
gradient_accumulation_steps: 4
gradient_checkpointing: true
bf16: auto
fp16:
"""
FACTORY = """### model
model_name_or_path: Qwen/Qwen2.5-7B-Instruct
stage: sft
finetuning_type: lora
template: qwen
cutoff_len: 1024
per_device_train_batch_size: 1
gradient_accumulation_steps: 8
learning_rate: 1.0e-4
bf16: true
"""
TORCHTUNE = """# tune run --nproc_per_node 2 lora_finetune_distributed --config ours
length: 2048
tokenizer:
  max_seq_len: ${length}
model:
  _component_: torchtune.models.llama3_2.qlora_llama3_2_3b
  lora_attn_modules: [q_proj, v_proj, output_proj]
  apply_lora_to_mlp: True
  lora_rank: 64
loss: {_component_: torchtune.modules.loss.CEWithChunkedOutputLoss}
batch_size: 4
gradient_accumulation_steps: 8
dtype: bf16
enable_activation_checkpointing: True
enable_activation_offloading: True
"""
ACCELERATE = """compute_environment: LOCAL_MACHINE
distributed_type: FSDP
fsdp_config:
  fsdp_sharding_strategy: HYBRID_SHARD
  fsdp_offload_params: false
mixed_precision: bf16
num_machines: 2
num_processes: 8
"""
ARGUMENTS = (
    "train.py --model_name_or_path Qwen/Qwen3-1.7B --model_max_length 512"
    " --per_device_train_batch_size 4 --gradient_accumulation_steps=2"
)
TRAINER = f"torchrun --nproc_per_node=4 {ARGUMENTS} --bf16 True"
ZERO_3 = json.dumps(
    {
        "train_batch_size": "auto",
        "bf16": {"enabled": "auto"},
        "zero_optimization": {"stage": 3, "offload_optimizer": {"device": "cpu"}},
    }
)


def check(found, expected):
    assert values(found.plan, expected) == expected


def test_an_axolotl_job_on_four_gpus(tmp_path):
    cluster = ("cluster.gpu=a10g", "cluster.gpus_per_node=4")
    found = imported(tmp_path, {"a.yml": AXOLOTL}, *cluster)
    assert not found.warnings
    check(
        found,
        {
            "model.adapter_rank": 16,
            "model.sequence_length": 4096,
            "batch.micro": 2,
            "batch.global": 32,
            "parallelism.recompute": "full",
            "parallelism.zero": 0,
            "training.precision": "bf16",
        },
    )
    # 16 x (inputs + outputs) of the seven linear layers, in 32 layers.
    assert found.plan.build_model().parameters == 41_943_040
    assert simulate(found.plan, engine="analytical").step_time_s > 0


@pytest.mark.parametrize(
    ("text", "more", "expected"),
    [
        (
            AXOLOTL,
            "adapter: qlora\nload_in_4bit: true\noptimizer: adamw_bnb_8bit",
            {"model.quantization": "nf4", "training.optimizer": "adam-8bit"},
        ),
        (
            AXOLOTL,
            "base_model: Qwen/Qwen3-30B-A3B\nadapter:\nexpert_parallel_size: 4",
            {"parallelism.expert": 4, "cluster.devices_per_node": 4},
        ),
        (AXOLOTL, "adapter:", {"model.adapter_rank": None}),
        (AXOLOTL, "flash_attention: true", {"training.attention_kernel": "flash-2"}),
        (AXOLOTL, "liger_rms_norm: true", {"model.kernels": "liger"}),
        (
            AXOLOTL,
            "fsdp_config: {offload_params: true}\ncontext_parallel_size: 2",
            {"training.offload_parameters": True, "batch.global": 32},
        ),
        (
            FACTORY,
            "",
            {"model.adapter_rank": 8, "parallelism.recompute": "full", "batch.global": 8},
        ),
        (FACTORY, "global_batch_size: 128", {"cluster.nodes": 2, "batch.global": 128}),
        (FACTORY, "quantization_bit: 8", {"model.quantization": "int8"}),
        (FACTORY, "lora_target: q_proj,v_proj", {"model.adapter_matrices": ("q_proj", "v_proj")}),
        (FACTORY, "finetuning_type: full", {"training.library": "hf-ddp"}),
        (
            TORCHTUNE,
            "",
            {
                "model.name": "llama3.2-3b",
                "model.sequence_length": 2048,
                "model.quantization": "nf4",
                "model.loss_chunks": 8,
                "model.adapter_matrices": ("q_proj", "v_proj", "o_proj", "mlp"),
                "batch.global": 64,
                "parallelism.zero": 3,
                "training.offload_activations": True,
            },
        ),
        (ACCELERATE, "", {"parallelism.shard": 4, "cluster.nodes": 2}),
        (ACCELERATE, "", {"parallelism.fsdp_version": 1}),
        (
            ACCELERATE.replace("  fsdp_offload", "  fsdp_version: 2\n  fsdp_offload"),
            "",
            {"parallelism.fsdp_version": 2},
        ),
        (ACCELERATE, "distributed_type: NO\nmixed_precision: no", {"parallelism.zero": 0}),
        (
            ACCELERATE,
            (
                "distributed_type: DEEPSPEED\n"
                "deepspeed_config: {zero_stage: 2, offload_optimizer_device: cpu}"
            ),
            {"parallelism.zero": 2, "training.offload": True},
        ),
    ],
    ids=range(17),
)
def test_yaml_settings(tmp_path, text, more, expected):
    check(imported(tmp_path, {"a.yaml": text + more}), expected)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"a.sh": f"python {ARGUMENTS} --bf16 --zero_stage 2"}, {"batch.global": 8}),
        ({"a.sh": TRAINER}, {"batch.global": 32, "model.sequence_length": 512}),
        ({"a.sh": f'{TRAINER} --fsdp "shard_grad_op auto_wrap"'}, {"parallelism.zero": 2}),
        (
            {"a.sh": f"{TRAINER} --use_peft --lora_r 4 --lora_target_modules q_proj v_proj"},
            {"model.adapter_rank": 4, "model.adapter_matrices": ("q_proj", "v_proj")},
        ),
        (
            {"a.sh": f"deepspeed --include localhost:0,1 {ARGUMENTS} --fp16", "d.json": ZERO_3},
            {"batch.global": 16, "parallelism.zero": 3, "training.precision": "fp16"},
        ),
        (
            {"a.yml": f"{AXOLOTL}deepspeed: configs/d.json", "configs/d.json": ZERO_3},
            {"parallelism.zero": 3, "training.offload": True, "batch.micro": 2},
        ),
        (
            {
                "a.sh": "#SBATCH -N 4\n#SBATCH --gres=gpu:4\nsrun accelerate launch"
                " --config_file $CONFIG --num_machines $SLURM_NNODES"
                f" --num_processes $((SLURM_NNODES * 4)) {ARGUMENTS}",
                "accelerate.yaml": ACCELERATE,
            },
            {"cluster.nodes": 4, "batch.global": 128, "training.precision": "bf16"},
        ),
        (
            {
                "a.sh": "CUDA_VISIBLE_DEVICES=0,1,2 llamafactory-cli train c/a.yaml"
                " cutoff_len=256\nllamafactory-cli export c/merge.yaml",
                "c/a.yaml": FACTORY,
            },
            {"batch.global": 24, "model.sequence_length": 256},
        ),
        (
            {
                "a.sh": "tune run --nproc_per_node 4 lora --config c/a.yaml batch_size=1",
                "c/a.yaml": TORCHTUNE,
            },
            {"batch.global": 32},
        ),
    ],
)
def test_scripts_and_their_configs(tmp_path, files, expected):
    check(imported(tmp_path, files), expected)


def test_arguments_after_a_config_are_more_configs(tmp_path):
    imported(tmp_path, {"a.yml": AXOLOTL, "d.json": ZERO_3})
    found = import_plan(tmp_path / "a.yml", arguments=[str(tmp_path / "d.json")])
    assert found.plan.parallelism.zero == 3


@pytest.mark.parametrize(
    ("more", "warning"),
    [
        ("", "cluster.devices_per_node = 1 is assumed"),
        ("deepspeed: elsewhere/zero3.json", "parallelism.zero = 3 is assumed"),
        ("rl: dpo", "rl = dpo: modelled as supervised"),
        ("lora_modules_to_save: [lm_head]", "lora_modules_to_save"),
        ("micro_batch_size: two", "micro_batch_size = two: not an integer"),
        ("sample_packing: false", "batch.mean_length"),
        ("base_model: /models/Qwen2.5-7B-Instruct", '"qwen2.5-7b" is assumed'),
        ("base_model: ~/weights/ours_llama-7b_v2", '"llama2-7b" is assumed'),
        ("base_model: /m/Qwen3-8B-AWQ", 'quantization = "int4" is assumed'),
        ("num_generations: 8", "modelled as supervised"),
        ("output_dir: {{root}}/a\nlora_r: {{rank}}", "lora_r = <rank>: not an integer"),
        ("data_parallel_mode: x\nlora_ranks: 4", "x, lora_ranks = 4: not recognized"),
        ("adapter:", "LoRA rank 16: ignored"),
        ("distributed_type: TPU", "modelled as DDP"),
        ("frobnicate_layers: 4", "frobnicate_layers = 4: not recognized"),
    ],
)
def test_guesses_and_losses_are_warnings(tmp_path, more, warning):
    assert warned(imported(tmp_path, {"a.yml": AXOLOTL + more}), warning)


def test_an_exported_accelerate_job_is_imported_again(tmp_path):
    plan = imported(tmp_path, {"a.sh": f"{TRAINER} --fsdp full_shard"}).plan
    config = export_plan(plan, "accelerate")
    command = config.partition("#   accelerate")[2].partition("\ncompute_environment")[0]
    script = "accelerate" + command.replace("\n#", "\n")
    model = ("model.name=qwen3-1.7b", "model.sequence_length=512")
    again = imported(tmp_path, {"a.sh": script, "a.yaml": config}, *model)
    keys = ("batch.global", "batch.micro", "parallelism.zero", "parallelism.data")
    check(again, values(plan, keys))


def bomb(line):
    return "a0: &a0 {x: 1}\n" + "".join(line.format(n + 1, n) for n in range(60))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (bomb("a{0}: &a{0} [*a{1}, *a{1}]\n"), "aliases expand"),
        (bomb("a{0}: &a{0} {{<<: [*a{1}, *a{1}]}}\n"), "aliases expand"),
        ("base_model: &a [*a]", "aliases expand"),
        ("base_model: !!python/name:math.pi", "is not valid YAML"),
        ("base_model: !!int x", "cannot be read as YAML"),
        ("base_model: x\n\tlora_r: 4", "a.yml:2:1"),
        ("base_model: " + "[" * 5000, "nested too deeply"),
        ("a: 1\n" * 50_000, "more than 200,000 characters"),
        ("services: {web: 1}", "not a supported training config"),
    ],
    ids=range(9),
)
def test_bad_yaml_is_refused(tmp_path, text, problem):
    with pytest.raises(PlanError, match=problem):
        imported(tmp_path, {"a.yml": text})
