"""Importing Axolotl, LLaMA-Factory, torchtune, accelerate and Trainer jobs."""

import json

import pytest

from rehearsal import PlanError, export_plan, import_plan, simulate
from tests.simulator.interop.importing.helpers import has_warning, import_files, plan_values

AXOLOTL_CONFIG = """base_model: meta-llama/Meta-Llama-3-8B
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
LLAMA_FACTORY_CONFIG = """### model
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
TORCHTUNE_CONFIG = """# tune run --nproc_per_node 2 lora_finetune_distributed --config ours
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
ACCELERATE_CONFIG = """compute_environment: LOCAL_MACHINE
distributed_type: FSDP
fsdp_config:
  fsdp_sharding_strategy: HYBRID_SHARD
  fsdp_offload_params: false
mixed_precision: bf16
num_machines: 2
num_processes: 8
"""
TRAINER_ARGS = (
    "train.py --model_name_or_path Qwen/Qwen3-1.7B --model_max_length 512"
    " --per_device_train_batch_size 4 --gradient_accumulation_steps=2"
)
TRAINER_COMMAND = f"torchrun --nproc_per_node=4 {TRAINER_ARGS} --bf16 True"
ZERO_3_CONFIG = json.dumps(
    {
        "train_batch_size": "auto",
        "bf16": {"enabled": "auto"},
        "zero_optimization": {"stage": 3, "offload_optimizer": {"device": "cpu"}},
    }
)


def assert_plan_values(result, expected):
    assert plan_values(result.plan, expected) == expected


def test_axolotl_lora_job_imports_without_warnings(tmp_path):
    cluster_overrides = ("cluster.gpu=a10g", "cluster.gpus_per_node=4")
    result = import_files(tmp_path, {"a.yml": AXOLOTL_CONFIG}, *cluster_overrides)
    assert not result.warnings
    assert_plan_values(
        result,
        {
            "model.lora_rank": 16,
            "model.sequence_length": 4096,
            "batch.micro": 2,
            "batch.global": 32,
            "parallelism.recompute": "full",
            "parallelism.zero": 0,
            "training.precision": "bf16",
        },
    )
    # 16 x (inputs + outputs) of the seven linear layers, in 32 layers.
    assert result.plan.build_model().parameters == 41_943_040
    assert simulate(result.plan, engine="analytical").step_time_s > 0


@pytest.mark.parametrize(
    ("text", "extra_yaml", "expected"),
    [
        (
            AXOLOTL_CONFIG,
            "adapter: qlora\nload_in_4bit: true\noptimizer: adamw_bnb_8bit",
            {"model.quantization": "nf4", "training.optimizer": "adam-8bit"},
        ),
        (
            AXOLOTL_CONFIG,
            "base_model: Qwen/Qwen3-30B-A3B\nadapter:\nexpert_parallel_size: 4",
            {"parallelism.expert": 4, "cluster.gpus_per_node": 4},
        ),
        (AXOLOTL_CONFIG, "adapter:", {"model.lora_rank": None}),
        (AXOLOTL_CONFIG, "flash_attention: true", {"training.attention_kernel": "flash-2"}),
        (AXOLOTL_CONFIG, "xformers_attention: true", {"training.attention_kernel": "efficient"}),
        (AXOLOTL_CONFIG, "liger_rms_norm: true", {"model.kernels": "liger"}),
        (
            AXOLOTL_CONFIG,
            "fsdp_config: {offload_params: true}\ncontext_parallel_size: 2",
            {"training.offload_parameters": True, "batch.global": 32},
        ),
        (
            LLAMA_FACTORY_CONFIG,
            "",
            {"model.lora_rank": 8, "parallelism.recompute": "full", "batch.global": 8},
        ),
        (LLAMA_FACTORY_CONFIG, "global_batch_size: 128", {"cluster.nodes": 2, "batch.global": 128}),
        (LLAMA_FACTORY_CONFIG, "quantization_bit: 8", {"model.quantization": "int8"}),
        (
            LLAMA_FACTORY_CONFIG,
            "lora_target: q_proj,v_proj",
            {"model.lora_targets": ("q_proj", "v_proj")},
        ),
        (LLAMA_FACTORY_CONFIG, "finetuning_type: full", {"training.library": "hf-ddp"}),
        (
            TORCHTUNE_CONFIG,
            "",
            {
                "model.name": "llama3.2-3b",
                "model.sequence_length": 2048,
                "model.quantization": "nf4",
                "model.loss_chunks": 8,
                "model.lora_targets": ("q_proj", "v_proj", "o_proj", "mlp"),
                "batch.global": 64,
                "parallelism.zero": 3,
                "training.offload_activations": True,
            },
        ),
        (ACCELERATE_CONFIG, "", {"parallelism.shard": 4, "cluster.nodes": 2}),
        (ACCELERATE_CONFIG, "", {"parallelism.fsdp_version": 1}),
        (
            ACCELERATE_CONFIG.replace("  fsdp_offload", "  fsdp_version: 2\n  fsdp_offload"),
            "",
            {"parallelism.fsdp_version": 2},
        ),
        (ACCELERATE_CONFIG, "distributed_type: NO\nmixed_precision: no", {"parallelism.zero": 0}),
        (
            ACCELERATE_CONFIG,
            (
                "distributed_type: DEEPSPEED\n"
                "deepspeed_config: {zero_stage: 2, offload_optimizer_device: cpu}"
            ),
            {"parallelism.zero": 2, "training.offload": True},
        ),
    ],
    ids=range(18),
)
def test_finetuning_yaml_settings_import_as_the_expected_plan_values(
    tmp_path, text, extra_yaml, expected
):
    assert_plan_values(import_files(tmp_path, {"a.yaml": text + extra_yaml}), expected)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"a.sh": f"python {TRAINER_ARGS} --bf16 --zero_stage 2"}, {"batch.global": 8}),
        ({"a.sh": TRAINER_COMMAND}, {"batch.global": 32, "model.sequence_length": 512}),
        ({"a.sh": f'{TRAINER_COMMAND} --fsdp "shard_grad_op auto_wrap"'}, {"parallelism.zero": 2}),
        (
            {
                "a.sh": f"{TRAINER_COMMAND} --use_peft --lora_r 4"
                " --lora_target_modules q_proj v_proj"
            },
            {"model.lora_rank": 4, "model.lora_targets": ("q_proj", "v_proj")},
        ),
        (
            {
                "a.sh": f"deepspeed --include localhost:0,1 {TRAINER_ARGS} --fp16",
                "d.json": ZERO_3_CONFIG,
            },
            {"batch.global": 16, "parallelism.zero": 3, "training.precision": "fp16"},
        ),
        (
            {
                "a.yml": f"{AXOLOTL_CONFIG}deepspeed: configs/d.json",
                "configs/d.json": ZERO_3_CONFIG,
            },
            {"parallelism.zero": 3, "training.offload": True, "batch.micro": 2},
        ),
        (
            {
                "a.sh": "#SBATCH -N 4\n#SBATCH --gres=gpu:4\nsrun accelerate launch"
                " --config_file $CONFIG --num_machines $SLURM_NNODES"
                f" --num_processes $((SLURM_NNODES * 4)) {TRAINER_ARGS}",
                "accelerate.yaml": ACCELERATE_CONFIG,
            },
            {"cluster.nodes": 4, "batch.global": 128, "training.precision": "bf16"},
        ),
        (
            {
                "a.sh": "CUDA_VISIBLE_DEVICES=0,1,2 llamafactory-cli train c/a.yaml"
                " cutoff_len=256\nllamafactory-cli export c/merge.yaml",
                "c/a.yaml": LLAMA_FACTORY_CONFIG,
            },
            {"batch.global": 24, "model.sequence_length": 256},
        ),
        (
            {
                "a.sh": "tune run --nproc_per_node 4 lora --config c/a.yaml batch_size=1",
                "c/a.yaml": TORCHTUNE_CONFIG,
            },
            {"batch.global": 32},
        ),
    ],
)
def test_finetuning_script_with_configs_imports_as_the_expected_plan_values(
    tmp_path, files, expected
):
    assert_plan_values(import_files(tmp_path, files), expected)


def test_import_reads_file_arguments_after_a_config_as_additional_configs(tmp_path):
    import_files(tmp_path, {"a.yml": AXOLOTL_CONFIG, "d.json": ZERO_3_CONFIG})
    result = import_plan(tmp_path / "a.yml", arguments=[str(tmp_path / "d.json")])
    assert result.plan.parallelism.zero == 3


@pytest.mark.parametrize(
    ("extra_yaml", "warning"),
    [
        ("", "guessed cluster.gpus_per_node = 1"),
        ("deepspeed: elsewhere/zero3.json", "guessed parallelism.zero = 3"),
        ("lora_modules_to_save: [pooler]", "lora_modules_to_save"),
        ("micro_batch_size: two", "micro_batch_size = two: not an integer"),
        ("sample_packing: false", "batch.mean_length"),
        ("base_model: /models/Qwen2.5-7B-Instruct", 'guessed model.name = "qwen2.5-7b"'),
        ("base_model: ~/weights/ours_llama-7b_v2", 'guessed model.name = "llama2-7b"'),
        ("base_model: /m/Qwen3-8B-AWQ", 'guessed model.quantization = "int4"'),
        ("output_dir: {{root}}/a\nlora_r: {{rank}}", "lora_r = <rank>: not an integer"),
        ("data_parallel_mode: x\nlora_ranks: 4", "x, lora_ranks = 4: not recognized"),
        ("adapter:", "LoRA rank 16: ignored"),
        ("frobnicate_layers: 4", "frobnicate_layers = 4: not recognized"),
    ],
)
def test_import_warns_about_guessed_and_ignored_axolotl_settings(tmp_path, extra_yaml, warning):
    assert has_warning(import_files(tmp_path, {"a.yml": AXOLOTL_CONFIG + extra_yaml}), warning)


def test_accelerate_export_then_import_keeps_batch_sizes_zero_stage_and_dp_size(tmp_path):
    plan = import_files(tmp_path, {"a.sh": f"{TRAINER_COMMAND} --fsdp full_shard"}).plan
    config = export_plan(plan, "accelerate")
    command = config.partition("#   accelerate")[2].partition("\ncompute_environment")[0]
    script = "accelerate" + command.replace("\n#", "\n")
    model_overrides = ("model.name=qwen3-1.7b", "model.sequence_length=512")
    reimported = import_files(tmp_path, {"a.sh": script, "a.yaml": config}, *model_overrides)
    keys = ("batch.global", "batch.micro", "parallelism.zero", "parallelism.data")
    assert_plan_values(reimported, plan_values(plan, keys))


def yaml_alias_bomb(line_template):
    return "a0: &a0 {x: 1}\n" + "".join(line_template.format(n + 1, n) for n in range(60))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (yaml_alias_bomb("a{0}: &a{0} [*a{1}, *a{1}]\n"), "aliases expand"),
        (yaml_alias_bomb("a{0}: &a{0} {{<<: [*a{1}, *a{1}]}}\n"), "aliases expand"),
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
def test_invalid_or_oversized_yaml_is_rejected(tmp_path, text, problem):
    with pytest.raises(PlanError, match=problem):
        import_files(tmp_path, {"a.yml": text})


@pytest.mark.parametrize(
    ("config", "precision"),
    [
        (LLAMA_FACTORY_CONFIG, "autocast"),
        (AXOLOTL_CONFIG + "peft_autocast_adapter_dtype: false\n", "base"),
        (TORCHTUNE_CONFIG, "base"),
    ],
    ids=["peft", "no-upcast", "torchtune"],
)
def test_imported_adapters_have_the_precision_of_their_tool(tmp_path, config, precision):
    assert import_files(tmp_path, {"job.yaml": config}).plan.model.adapter_precision == precision
