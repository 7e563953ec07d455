"""The options that the examples of the fine-tuning tools use are read, or get a warning."""

import pytest

from rehearsal import PlanError, export_plan, simulate
from tests.simulator.interop.importing.helpers import has_warning, import_files, plan_values

AXOLOTL = "base_model: Qwen/Qwen3-8B\nsequence_len: 2048\ngradient_checkpointing: true\n"
LORA = f"{AXOLOTL}adapter: lora\nlora_r: 16\n"
MOE_LORA = LORA.replace("8B", "30B-A3B")
CUT_LOSS = "plugins: [axolotl.integrations.cut_cross_entropy.CutCrossEntropyPlugin]\n"
FACTORY = "model_name_or_path: Qwen/Qwen3-8B\nstage: sft\ntemplate: qwen3\nbf16: true\n"
FACTORY_VL = FACTORY.replace("Qwen/Qwen3-8B", "./weights/Qwen3-VL-8B-Instruct")
FACTORY_V1 = (
    "model: Qwen/Qwen3-4B\ntrain_dataset: a.yaml\ncutoff_len: 2048\nlearning_rate: 0.1\n"
    "dist_config: {name: fsdp2}\n"
)
SWIFT = "NPROC_PER_NODE=4 swift sft --model Qwen/Qwen3-8B --max_length 2048"
SWIFT_VL = SWIFT.replace("Qwen3-8B", "Qwen3-VL-8B-Instruct")
SWIFT_GRPO = (
    "NPROC_PER_NODE=8 swift rlhf --rlhf_type grpo --model Qwen/Qwen3-0.6B --tuner_type full"
    " --use_vllm true --vllm_mode colocate --sleep_level 1"
)
TRL = "trl sft --model_name_or_path Qwen/Qwen3-8B"
TUNE = "model: {_component_: torchtune.models.qwen2.qwen2_0_5b}\ndtype: bf16\n"
SCRIPT = "torchrun --nproc_per_node 2 {} --model_name_or_path Qwen/Qwen3-14B --bf16"


def import_job(folder, text, *overrides):
    return import_files(folder, {"job.yaml" if "\n" in text else "job.sh": text}, *overrides)


READ_OPTIONS = {
    "loss plugin that is off": (
        f"{LORA}{CUT_LOSS}cut_cross_entropy: false",
        {"model.fused_loss": None},
    ),
    "chunked loss": (f"{LORA}chunked_cross_entropy: true", {"model.loss_chunks": 8}),
    "attention from the Hub": (
        (
            f"{LORA.replace('Qwen/Qwen3-8B', 'openai/gpt-oss-20b')}"
            "attn_implementation: kernels-community/vllm-flash-attn3"
        ),
        {"training.attention_kernel": "flash-3", "model.attention": "flash"},
    ),
    "FSDP1 by default": (f"{LORA}fsdp: [full_shard]", {"parallelism.fsdp_version": 1}),
    "FSDP2 without master weights": (
        f"{AXOLOTL}fsdp_version: 2",
        {"training.master_weights": False},
    ),
    "FSDP1 with master weights": (
        f"{AXOLOTL}fsdp: [full_shard]",
        {"training.master_weights": True},
    ),
    "non-reentrant checkpointing": (
        f"{LORA}gradient_checkpointing_kwargs: {{use_reentrant: false}}",
        {"parallelism.recompute_stops": True},
    ),
    "offloading in place of checkpointing": (
        f"{LORA}activation_offloading: true",
        {"parallelism.recompute": "none", "training.offload_activations": True},
    ),
    "automatic flattening": (
        f"{LORA}flash_attention: true\nbatch_flattening: auto",
        {"batch.padding": "none"},
    ),
    "reward model": (
        f"{AXOLOTL}reward_model: true",
        {"training.objective": "dpo", "model.num_labels": 1},
    ),
    "saved modules, dropout and 4-bit Adam": (
        f"{LORA}lora_modules_to_save: [lm_head]\nlora_dropout: 0.1\noptimizer: adamw_torch_4bit",
        {
            "model.modules_to_save": ("lm_head",),
            "model.lora_dropout": 0.1,
            "training.optimizer": "adam-4bit",
        },
    ),
    "LoRA kernels that are off": (f"{LORA}lora_mlp_kernel: false", {"model.fused_lora": False}),
    "target pattern and experts": (
        (
            f"{MOE_LORA}lora_target_modules: layers.+(q|v)_proj\n"
            "lora_target_parameters: [mlp.experts.down_proj]"
        ),
        {"model.lora_targets": ("q_proj", "v_proj", "experts")},
    ),
    "stacked experts are not linear modules": (
        f"{MOE_LORA}lora_target_linear: true",
        {"model.lora_targets": "attention"},
    ),
    "EP beside the shard axis": (
        f"{MOE_LORA}expert_parallel_size: 2\ndp_shard_size: 2\nfsdp_version: 2",
        {"cluster.gpus_per_node": 4, "parallelism.expert": 2},
    ),
    "plain packing": (f"{FACTORY}packing: true", {"batch.attends_across_samples": True}),
    "neat packing": (
        f"{FACTORY}packing: true\nneat_packing: true",
        {"batch.attends_across_samples": False},
    ),
    "Ray workers and Muon": (
        f"{FACTORY}ray_num_workers: 4\nuse_muon: true",
        {"cluster.gpus_per_node": 4, "training.optimizer": "muon"},
    ),
    "v1 defaults": (
        FACTORY_V1,
        {"model.lora_rank": None, "parallelism.zero": 3, "training.precision": "bf16"},
    ),
    "v1 plugins": (
        (
            f"{FACTORY_V1}peft_config: {{name: lora, r: 4}}\n"
            "quant_config: {name: bnb, quantization_bit: 4}"
        ),
        {"model.lora_rank": 4, "model.quantization": "nf4"},
    ),
    "packing length": (
        f"{SWIFT} --packing true --packing_length 8192 --model_name robot",
        {"model.sequence_length": 8192},
    ),
    "weighted loss that bypasses Liger's": (
        f"{SWIFT} --use_liger_kernel true --loss_scale react",
        {"model.kernels": "liger", "model.fused_loss": False},
    ),
    "sequence parallelism that bypasses Liger's loss": (
        f"{SWIFT} --use_liger_kernel true --sequence_parallel_size 2",
        {"model.kernels": "liger", "model.fused_loss": False},
    ),
    "length that CP does not divide": (
        f"{SWIFT} --max_length 4095 --sequence_parallel_size 4",
        {"model.sequence_length": 4096},
    ),
    "TRL's defaults": (
        f"{TRL} --use_peft --packing --packing_strategy wrapped",
        {
            "training.precision": "bf16",
            "parallelism.recompute": "full",
            "model.sequence_length": 1024,
            "model.lora_targets": ("q_proj", "v_proj"),
            "batch.attends_across_samples": True,
        },
    ),
    "DDP bucket": (f"{TRL} --ddp_bucket_cap_mb 100", {"synchronization.bucket": 100 * 2**20}),
    "optimizer in backward and QAT": (
        f"{TUNE}optimizer_in_bwd: true\nquantizer: {{_component_: a.Int4WeightOnlyQATQuantizer}}",
        {"training.optimizer_in_backward": True, "model.fake_quantization": "weights"},
    ),
    "teacher from a builder": (
        f"{TUNE}teacher_model: {{_component_: torchtune.models.qwen2.qwen2_1_5b}}",
        {"training.reference_model": "qwen2.5-1.5b"},
    ),
    "rank and alpha": (
        f"{SCRIPT.format('-m sft-lora')} --rank 16 --alpha 32",
        {"model.lora_rank": 16},
    ),
    "pixel limit and frozen encoder": (
        f"{FACTORY_VL}finetuning_type: full\nimage_max_pixels: 1048576\ncutoff_len: 4096",
        {
            "model.name": "qwen3-vl-8b",
            "model.images_per_sample": 1,
            "model.image_pixels": 1048576,
            "model.freeze_vision_encoder": True,
        },
    ),
    "token limit and trained encoder": (
        f"IMAGE_MAX_TOKEN_NUM=256 {SWIFT_VL} --freeze_vit false",
        {
            "model.image_pixels": 256 * 32**2,
            "model.freeze_vision_encoder": False,
            "model.freeze_projector": True,
        },
    ),
    "pixel limit above the length": (
        f"MAX_PIXELS=12845056 {SWIFT_VL}",
        {"model.image_pixels": 1024 * 32**2, "model.sequence_length": 2048},
    ),
    "text job on a model with an encoder": (
        SWIFT.replace("Qwen/Qwen3-8B", "./weights/Qwen3.5-9B"),
        {"model.name": "qwen3.5-9b", "model.images_per_sample": None},
    ),
    "vision-language folder": (
        SCRIPT.format("sft.py").replace("Qwen/Qwen3-14B", "./weights/Qwen2.5-VL-7B-Instruct"),
        {"model.name": "qwen2.5-vl-7b", "model.images_per_sample": 1},
    ),
}


@pytest.mark.parametrize("name", READ_OPTIONS)
def test_option_sets_its_plan_keys(name, tmp_path):
    text, expected = READ_OPTIONS[name]
    imported = import_job(tmp_path, text)
    assert plan_values(imported.plan, expected) == expected
    assert not has_warning(imported, "not recognized")


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (f"{LORA}plugins: [axolotl.integrations.spectrum.SpectrumPlugin]", "SpectrumPlugin"),
        (f"{LORA}fsdp_config: {{auto_wrap_policy: NO_WRAP}}", "NO_WRAP"),
        (f"{LORA}fsdp_config: {{limit_all_gathers: false}}", "limit_all_gathers"),
        (f"{LORA}fsdp_config: {{new_option: 3}}", "fsdp_new_option"),
        (f"{LORA}attn_implementation: sage", "sage"),
        (f"# accelerate launch --config_file fsdp2.yaml\n{FACTORY}", "fsdp2.yaml: DDP is assumed"),
        (f"{FACTORY}finetuning_type: oft", "modelled as LoRA"),
        (f"{FACTORY}upcast_layernorm: true", "upcast_layernorm"),
        (f"{TUNE}optimizer: {{amsgrad: true}}", "amsgrad"),
        (f"{SCRIPT.format('sft.py')} --rank 1", "rank = 1: not recognized"),
    ],
)
def test_option_that_changes_the_job_without_a_plan_key_gets_a_warning(text, warning, tmp_path):
    assert has_warning(import_job(tmp_path, text), warning)


@pytest.mark.parametrize(
    ("name", "num_parameters"),
    [
        ("qwen3.5-35b-a3b", 11_238_720),
        ("qwen3-vl-30b-a3b", 6_684_672),
        ("gemma4-26b-a4b", 9_999_360),
        ("mistral-small4-119b", 13_879_296 - 147_456),  # less its projector
        ("minimax-m2", 13_205_504),
    ],
)
def test_all_linear_leaves_out_the_experts_that_peft_cannot_match(name, num_parameters, tmp_path):
    """The counts are PEFT 0.22's, given the names of the linear modules of transformers 5.27."""
    plan = import_job(tmp_path, FACTORY.replace("Qwen/Qwen3-8B", name)).plan
    assert plan.build_model().parameters == num_parameters


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"{LORA}{CUT_LOSS}", "--lora_r 16"),
        (f"{SWIFT_GRPO} --deepspeed zero3", "verl.trainer.main_ppo"),
        (SWIFT_GRPO.replace("swift", "megatron"), "model_engine=megatron"),
    ],
)
def test_kernels_of_a_tool_do_not_prevent_an_export(text, expected, tmp_path):
    assert expected in export_plan(import_job(tmp_path, text).plan)


def test_cut_cross_entropy_turns_oom_into_a_fit(tmp_path):
    job = LORA.replace("Qwen/Qwen3-8B", "google/gemma-3-12b-it").replace("2048", "16384")
    job += "flash_attention: true\n"
    plain, cut = (simulate(import_job(tmp_path, text).plan) for text in (job, job + CUT_LOSS))
    # With Axolotl's expandable segments, the plain job just fills the GPU, which caps its cache.
    assert cut.memory_peak_bytes < 48 * 2**30 < 79 * 2**30 < plain.memory_peak_bytes
    fp32_logits = 4 * 16384 * 262208
    assert plain.memory.allocated - cut.memory.allocated > 2.5 * fp32_logits


@pytest.mark.parametrize(
    "arguments",
    [
        "train_lora.py --pretrained_model_name_or_path ./weights/FLUX.1-dev --rank 32",
        "train.py --pretrained_model_name_or_path ./base --resolution 512",
        "train_dreambooth.py --model_path ./base",
    ],
)
def test_diffusion_script_is_refused_with_a_pointer_to_capture(arguments, tmp_path):
    with pytest.raises(PlanError, match=r"diffusion model.*simulate capture"):
        import_job(tmp_path, f"accelerate launch {arguments} --gradient_accumulation_steps 4")
