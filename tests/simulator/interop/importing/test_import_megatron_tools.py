"""Import Megatron-LM's less common options, and the fine-tuning tools that run on it."""

import pytest

from rehearsal.simulator.interop.importing.slurm import parse_sbatch_header
from tests.simulator.interop.importing.helpers import (
    MEGATRON_COMMAND,
    has_warning,
    import_files,
    plan_values,
)

SWIFT = (
    "NPROC_PER_NODE=8 megatron sft --model Qwen/Qwen3-30B-A3B --expert_model_parallel_size 8"
    " --micro_batch_size 1 --global_batch_size 8 --max_length 8192 --packing true"
)
RAY_CONFIG = """
rlhf_type: grpo
model: Qwen/Qwen3-4B
dataset: sums
micro_batch_size: 2
global_batch_size: 16
train: {gpus: 4, tuner_type: lora}
rollout: {gpus: 4, vllm_tensor_parallel_size: 2}
"""
LLAMA_FACTORY_CONFIG = """
model_name_or_path: Qwen/Qwen3-8B
finetuning_type: full
per_device_train_batch_size: 2
gradient_accumulation_steps: 3
bf16: true
tensor_model_parallel_size: 2
use_distributed_optimizer: true
"""


def import_command(folder, command):
    return import_files(folder, {"run.sh": command}, "cluster.gpu=h100")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (
            "--mtp_num_layers 1 --moe_expert_capacity_factor 2",
            {"model.mtp_layers": 1, "model.capacity_factor": 2, "parallelism.zero": 1},
        ),
        ("--tuner_type lora", {"model.lora_targets": ("all", "experts")}),
        (
            "--tuner_type lora --target_modules linear_qkv",
            {"model.lora_targets": ("linear_qkv",)},
        ),
        ("--tuner_type lora --model openai/gpt-oss-20b", {"model.quantization": "none"}),
        ("--optimizer muon", {"parallelism.zero": 0}),
        ("--optimizer dist_muon", {"parallelism.zero": 1}),
        ("--optimizer_cpu_offload true --optimizer_offload_fraction 1", {"training.offload": True}),
        (
            "--optimizer_cpu_offload true --optimizer_offload_fraction 0.5",
            {"training.offload_fraction": 0.5},
        ),
        ("--fp8_format e4m3 --fp8_param_gather true", {"training.fp8_param_gather": True}),
        (
            "--model deepseek-v2-lite --moe_shared_expert_overlap true",
            {"training.shared_expert_overlap": True},
        ),
        ("--task_type seq_cls --num_labels 3", {"model.num_labels": 3}),
        ("--rlhf_type dpo --beta 0.1 --loss_type sigmoid", {"training.objective": "dpo"}),
        ("--attention_backend flash_3", {"training.attention_kernel": "flash-3"}),
        ("--moe_shared_expert_overlap true", {"parallelism.expert": 8}),  # it has no shared experts
    ],
)
def test_megatron_swift_options_are_read(tmp_path, options, expected):
    kernels = "--apply_rope_fusion true --cross_entropy_fusion_impl te"
    result = import_command(tmp_path, f"{SWIFT} {kernels} {options}")
    assert plan_values(result.plan, expected) == expected
    assert not result.warnings


def test_megatron_swift_default_kernels_are_named(tmp_path):
    result = import_command(tmp_path, SWIFT)
    assert has_warning(result, "RoPE is modelled as fused")
    assert has_warning(result, "cross-entropy is modelled as unfused")


def test_torchtitan_optimizer_steps_in_backward(tmp_path):
    config = """
        [model]
        name = "llama3"
        flavor = "8B"
        [training]
        seq_len = 8192
        [optimizer]
        early_step_in_backward = true
    """
    assert import_files(tmp_path, {"job.toml": config}).plan.training.optimizer_in_backward


def test_model_kwargs_limit_the_pixels(tmp_path):
    options = """--model Qwen/Qwen3-VL-30B-A3B-Instruct --model_kwargs '{"max_pixels": 262144}'"""
    assert import_command(tmp_path, f"{SWIFT} {options}").plan.model.image_pixels == 262144


@pytest.mark.parametrize(
    ("command", "option"),
    [
        (f"{MEGATRON_COMMAND} --use-megatron-fsdp --fp8-format e4m3", "--fp8-param-gather"),
        *(
            (MEGATRON_COMMAND, option)
            for option in (
                *(
                    "--fp8-dot-product-attention",
                    "--fp32-residual-connection",
                ),
                *("--no-bias-swiglu-fusion", "--transformer-impl local"),
                *("--distributed-backend gloo", "--output-logit-dtype fp32"),
            )
        ),
    ],
)
def test_option_that_changes_time_or_memory_gets_a_warning(tmp_path, command, option):
    assert has_warning(import_command(tmp_path, f"{command} {option}"), option)


@pytest.mark.parametrize(
    ("line", "num_gpus"), [("", 4), ("colocate_groups: [[train, rollout]]", 0)]
)
def test_ray_config_places_its_generators(tmp_path, line, num_gpus):
    plan = import_files(tmp_path, {"job.yaml": RAY_CONFIG + line}).plan
    assert (plan.rollout.gpus, plan.cluster.gpus_per_node) == (num_gpus, 4 + num_gpus)
    assert (plan.rollout.tensor, plan.model.lora_rank) == (2, 8)


def test_llama_factory_on_megatron_accumulates_gradients(tmp_path):
    plan = import_files(tmp_path, {"job.yaml": LLAMA_FACTORY_CONFIG}).plan
    expected = {"training.library": "megatron-lm", "parallelism.zero": 1, "batch.global": 2 * 3 * 4}
    assert plan_values(plan, expected) == expected


@pytest.mark.parametrize(("request_text", "count"), [("NUM_GPUS", 0), ("volta", 1), ("a100:4", 4)])
def test_slurm_placeholder_is_no_gpu_count(request_text, count):
    assert parse_sbatch_header(f"#SBATCH --gres=gpu:{request_text}").gpus_per_node == count


def test_sbatch_command_sets_the_nodes(tmp_path):
    files = {"run.sh": "sbatch -p batch --nodes=4 jobs/train.sh", "jobs/train.sh": MEGATRON_COMMAND}
    assert import_files(tmp_path, files).plan.cluster.nodes == 4
