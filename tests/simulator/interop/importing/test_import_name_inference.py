"""Import infers models, quantization and ZeRO stages from names, presets and fork options."""

import pytest

from tests.simulator.interop.importing.helpers import MEGATRON_COMMAND, has_warning, import_files

LLAMA_FACTORY_TEMPLATE = "model_name_or_path: {}\nfinetuning_type: {}\nbf16: true\n"
TORCHTITAN_CONFIG = """[model]
name = "qwen2.5"
flavor = "1.5B"
[training]
batch_size = 3
gradient_accumulation_steps = 4
data_parallel_shard_degree = 8
"""


@pytest.mark.parametrize(
    ("suffix", "method", "quantization"),
    [
        ("AWQ", "lora", "int4"),
        ("GPTQ-Int8", "lora", "int8"),
        ("bnb-4bit", "lora", "nf4"),
        ("AWQ", "full", None),
    ],
)
def test_quantization_is_inferred_from_the_checkpoint_name(tmp_path, suffix, method, quantization):
    config = LLAMA_FACTORY_TEMPLATE.format(f"/models/Qwen1.5-0.5B-Chat-{suffix}", method)
    result = import_files(tmp_path, {"job.yaml": config})
    assert result.plan.model.quantization == quantization
    assert has_warning(result, 'guessed model.name = "qwen1.5-0.5b"')
    assert has_warning(result, "model.quantization")


def test_multimodal_checkpoint_imports_with_its_encoder(tmp_path):
    config = LLAMA_FACTORY_TEMPLATE.format("/models/Qwen3-VL-4B-Instruct", "lora")
    result = import_files(tmp_path, {"job.yaml": config})
    assert result.plan.model.name == "qwen3-vl-4b"
    assert has_warning(result, "guessed model.images_per_sample = 1")


@pytest.mark.parametrize(
    ("builder", "name"),
    [
        ("phi3_mini", "phi3-mini"),
        ("phi4_14b", "phi4"),
        ("gemma_2b", "gemma-2b"),
        ("code_llama2_7b", "codellama-7b"),
    ],
)
def test_torchtune_model_builder_names_import_as_built_in_models(tmp_path, builder, name):
    config = f"model:\n  _component_: torchtune.models.any.{builder}\nbatch_size: 1\n"
    assert import_files(tmp_path, {"job.yaml": config}).plan.model.name == name


@pytest.mark.parametrize(
    ("preset", "stage", "offloads_parameters"),
    [("zero1", 1, False), ("zero2_offload", 2, False), ("zero3_offload", 3, True)],
)
def test_ms_swift_deepspeed_presets_set_zero_stage_and_offload(
    tmp_path, preset, stage, offloads_parameters
):
    script = f"NPROC_PER_NODE=2 swift sft --model Qwen/Qwen3-0.6B --deepspeed {preset}"
    result = import_files(tmp_path, {"job.sh": script})
    assert result.plan.parallelism.zero == stage
    assert bool(result.plan.training.offload_parameters) == offloads_parameters
    assert offloads_parameters or bool(result.plan.training.offload) == (stage == 2)
    assert not has_warning(result, "was not found")


def test_torchtitan_fork_import_guesses_model_and_counts_accumulation_in_global_batch(tmp_path):
    result = import_files(tmp_path, {"job.toml": TORCHTITAN_CONFIG})
    assert (result.plan.batch.micro, result.plan.batch.global_) == (3, 3 * 4 * 8)
    assert has_warning(result, 'guessed model.name = "qwen2.5-1.5b"')


def test_vocab_size_is_guessed_from_the_script_name(tmp_path):
    script = MEGATRON_COMMAND.replace("--vocab-size 50304", "--tokenizer-model ours/tokens")
    result = import_files(tmp_path, {"train-llama3.sh": script})
    assert has_warning(result, "guessed model.vocabulary = 128256")


def test_deprecated_moe_layer_recompute_flag_selects_the_moe_module(tmp_path):
    script = f"{MEGATRON_COMMAND} --swiglu --num-experts 4 --moe-layer-recompute"
    parallelism = import_files(tmp_path, {"job.sh": script}).plan.parallelism
    assert parallelism.recompute == "selective"
    assert set(parallelism.recompute_modules) == {"core_attn", "moe"}


@pytest.mark.parametrize(("num_gpus", "global_batch_size"), [(8, 256), (3, 252)])
def test_global_batch_is_inferred_when_script_divides_it_by_a_runtime_gpu_count(
    tmp_path, num_gpus, global_batch_size
):
    script = """GPUS=$(nvidia-smi -L | wc -l)
TOTAL_BATCH=256
STEPS=$((TOTAL_BATCH / GPUS / 2))
torchrun --nproc_per_node $GPUS train.py --model_name_or_path gpt2 \\
  --per_device_train_batch_size 2 --gradient_accumulation_steps $STEPS
"""
    result = import_files(tmp_path, {"job.sh": script}, f"cluster.gpus_per_node={num_gpus}")
    assert result.plan.batch.global_ == global_batch_size
    assert has_warning(result, "from TOTAL_BATCH = 256")


@pytest.mark.parametrize(("extra_yaml", "quantization"), [("", "nf4"), ("bits: 16", None)])
def test_qlora_is_inferred_from_the_file_name(tmp_path, extra_yaml, quantization):
    config = f"model_name_or_path: Qwen/Qwen3-0.6B\nlora_rank: 8\nbf16: true\n{extra_yaml}"
    result = import_files(tmp_path, {"sft-qlora.yaml": config})
    assert result.plan.model.quantization == quantization
    assert has_warning(result, "named after QLoRA") == bool(quantization)
