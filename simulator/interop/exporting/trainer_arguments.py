"""Write the command-line arguments of a script that uses Hugging Face's Trainer.

Source: `TrainingArguments` of transformers 5.27; `ModelConfig` and `SFTConfig` of TRL 1.20.
"""

from __future__ import annotations

import json
from collections.abc import Container, Iterator

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.linear_module_names import (
    find_sublayer,
    get_module_names,
)
from rehearsal.models.fine_tuning.lora import ALL_LINEAR_GROUPS
from rehearsal.models.fine_tuning.quantization import BLOCKWISE_4_BIT, find_dequantization
from rehearsal.models.operators import Linear
from rehearsal.models.transformer_layers.transformer import build_transformer
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import format_option, format_trainer_option
from rehearsal.simulator.interop.exporting.objective import objective_arguments
from rehearsal.simulator.interop.exporting.transformers_config import get_class_suffix
from rehearsal.simulator.planning.libraries.computed_defaults import SDPA_KERNELS
from rehearsal.simulator.planning.model_setup.model_builder import find_checkpoint
from rehearsal.simulator.planning.model_setup.model_customization import stacks_experts
from rehearsal.simulator.planning.model_setup.moe_implementation import has_experts

SCRIPT_NOTE = (
    "train.py is your script. It parses TrainingArguments, and from --model_name_or_path on",
    "also ModelConfig and SFTConfig, as TRL's sft.py does. `--to transformers` writes a",
    "complete script instead.",
)
DTYPES = {"bf16": "bfloat16", "fp16": "float16", "fp32": "float32", "tf32": "float32"}
ATTENTION_IMPLEMENTATIONS = {
    **dict.fromkeys(SDPA_KERNELS, "sdpa"),
    **dict.fromkeys(("flash-2", "ck"), "flash_attention_2"),
    "flash-3": "flash_attention_3",
    "triton": "flex_attention",
}
"""Transformers' `attn_implementation` for each `training.attention_kernel`."""
EXPERTS_IMPLEMENTATIONS = {"torch": "grouped_mm", "loop": "eager"}
PEFT_TASK_TYPES = {"sequence-classification": "SEQ_CLS", "token-classification": "TOKEN_CLS"}


def weight_dtype(job: ExportJob) -> str | None:
    """Return the dtype in which to load the model: fp32 if its weights are the master weights."""
    training = job.plan.training
    has_fp32_weights = training.master_weights or training.parameter_precision == "fp32"
    # DeepSpeed makes its own fp32 copy, and the frozen weights of a LoRA job need none.
    is_master = has_fp32_weights and not job.uses_deepspeed
    is_trained = not job.plan.model.lora_rank
    return "float32" if is_master and is_trained else DTYPES.get(training.precision)


def attention_implementation(job: ExportJob) -> str | None:
    """Return Transformers' name for the plan's attention, or record that it has none."""
    if job.model.shape and job.model.shape.attention == "materialized":
        return "eager"
    if kernel := job.plan.training.attention_kernel:
        job.require("training.attention_kernel", *ATTENTION_IMPLEMENTATIONS)
        if ATTENTION_IMPLEMENTATIONS.get(kernel) != "sdpa":  # SDPA selects a kernel on each GPU
            job.require_attention_kernel(kernel)
    return ATTENTION_IMPLEMENTATIONS.get(kernel or "sdpa")


def lora_targets(job: ExportJob) -> list[str]:
    """Return PEFT's `target_modules` for the plan's `lora_targets`."""
    targets = job.plan.model.lora_targets or "all"
    groups = {targets} if isinstance(targets, str) else set(targets)
    all_linear = set(ALL_LINEAR_GROUPS)
    if groups <= all_linear or job.model.shape is None:
        return ["all-linear"]
    if groups & all_linear:  # PEFT takes no other name beside it
        groups |= {"attention", "mlp"}
    if "qkv" in groups:
        job.add_note("PEFT adapts Q, K and V separately, unless the model fuses them.")

    # PEFT knows only module names. Those in the plan pass through, and each group expands to the
    # names of its linear layers. The dict removes duplicates and keeps the order.
    names = dict.fromkeys(sorted(groups - {*all_linear, "attention", "mlp", "experts", "qkv"}))
    for layer in build_transformer(job.model.name, job.model.shape).layer_counts:
        if layer.role != "block":
            continue
        for operator in layer.operators:
            if isinstance(operator, Linear | ExpertLinear) and groups & _lora_groups(operator):
                names |= dict.fromkeys(_list_peft_names(operator, job, groups))
    return list(names)


def _list_peft_names(
    operator: Linear | ExpertLinear, job: ExportJob, groups: Container[str]
) -> list[str]:
    """Return a layer's module names, with a path where the MLP has a module of the same name."""
    names = get_module_names(operator, job.model)
    if "mlp" in groups:
        return names
    return [f"self_attn.{name}" if name == "gate_proj" else name for name in names]


def lora_parameters(job: ExportJob) -> list[str]:
    """Return PEFT's `target_parameters`, and refuse the dropout that it lacks for them."""
    model = job.plan.model
    if not any(layer.expert_parameters for layer in job.model.layer_counts):
        return []
    is_stacked = job.target == "transformers" or stacks_experts(model, job.plan.training)
    if model.lora_dropout and is_stacked:
        hint = 'PEFT has no dropout on stacked experts: use 0, or lora_targets = "attention"'
        job.reject("model.lora_dropout", hint)
    # Stacked experts are 3-D parameters and not modules, so `target_modules` cannot name them.
    if "experts" in (model.lora_targets or ()):
        return ["experts.gate_up_proj", "experts.down_proj"]
    return []


def _lora_groups(operator: Linear | ExpertLinear) -> set[str | None]:
    return {"attention", "qkv"} if operator.name == "qkv" else {find_sublayer(operator)}


def common_arguments(job: ExportJob) -> Iterator[str]:
    """Yield the `TrainingArguments` that do not depend on the data-parallel backend."""
    plan = job.plan
    training = job.plan.training
    yield format_trainer_option("batch.micro", plan.batch.micro)
    yield format_trainer_option("accumulation_steps", plan.num_microbatches)
    if plan.batch.evaluation:
        yield format_trainer_option("batch.evaluation", plan.batch.evaluation)
        yield format_option("eval_strategy", "epoch")
    yield format_trainer_option("run.steps", job.train_steps)
    if training.precision != "bf16":  # TRL turns it on by default
        yield format_option("bf16", "false")
    if training.precision != "fp32":
        yield format_option(training.precision, "true")
    if (stops := plan.parallelism.recompute_stops) is not None:
        # Only non-reentrant checkpointing stops recomputing once it has all saved tensors.
        kwargs = json.dumps({"use_reentrant": not stops})
        yield format_option("gradient_checkpointing_kwargs", kwargs)
    if plan.built_cluster.device.is_cpu:
        yield format_option("use_cpu", "true")
    if plan.model.kernels in {"liger", "compiled"}:
        yield format_trainer_option(f"model.kernels={plan.model.kernels}", "true")


def model_arguments(job: ExportJob) -> Iterator[str]:
    """Yield TRL's arguments for the model, its adapters and its samples."""
    plan = job.plan
    model = job.plan.model
    if job.model.shape is None:
        return
    yield format_trainer_option("model.name", find_checkpoint(model) or "MODEL")
    yield format_option("dtype", weight_dtype(job))
    yield format_trainer_option("model.sequence_length", job.model.shape.sequence_length)
    yield from objective_arguments(job)
    if plan.source.is_written("model.attention") or plan.training.attention_kernel:
        yield format_trainer_option("training.attention_kernel", attention_implementation(job))
    if plan.batch.padding in {"packed", "none"}:
        yield format_trainer_option(f"batch.padding={plan.batch.padding}", "true")
    # TRL's default packing keeps samples apart, whereas "wrapped" cuts one stream of tokens.
    if plan.batch.padding == "packed" and plan.batch.attends_across_samples:
        yield format_option("packing_strategy", "wrapped")

    # TRL has no arguments for a classification head or for Unsloth, so these become notes.
    if job.model.shape.is_classifier:
        model_class = get_class_suffix(job.model.shape)
        num_labels = job.model.shape.num_labels
        job.add_note(f"Load the model as AutoModelFor{model_class} with num_labels={num_labels}.")
    if model.kernels == "unsloth":
        is_checkpointed = plan.parallelism.recompute == "full"
        # Unsloth's own mode of checkpointing offloads the saved inputs to the host.
        is_offloaded = is_checkpointed and plan.training.offload_activations
        mode = '"unsloth"' if is_offloaded else str(is_checkpointed)
        job.add_note(f"Load the model with Unsloth's FastModel, use_gradient_checkpointing={mode}.")
    elif plan.training.offload_activations:
        yield format_trainer_option("training.offload_activations", "true")

    implementation = EXPERTS_IMPLEMENTATIONS.get(plan.training.grouped_gemm or "")
    if has_experts(job.model) and implementation:
        init_kwargs = {"experts_implementation": implementation}
        yield format_option("model_init_kwargs", json.dumps(init_kwargs))
    if model.lora_rank:
        yield from _lora_arguments(job, job.model.shape.task)
        yield from _quantization_arguments(job)


def _lora_arguments(job: ExportJob, task: str) -> Iterator[str]:
    """Yield the arguments of `ModelConfig` from which TRL builds PEFT's `LoraConfig`."""
    model = job.plan.model
    yield format_trainer_option("lora", "true")
    yield format_trainer_option("model.lora_rank", model.lora_rank)
    if targets := lora_targets(job):
        yield format_trainer_option("model.lora_targets", *targets)
    if parameters := lora_parameters(job):
        yield format_option("lora_target_parameters", *parameters)
    yield format_option("lora_dropout", model.lora_dropout or 0)  # TRL's default is 0.05
    if model.modules_to_save:
        yield format_option("lora_modules_to_save", *model.modules_to_save)
    if task_type := PEFT_TASK_TYPES.get(task):
        yield format_trainer_option("model.task", task_type)


def _quantization_arguments(job: ExportJob) -> Iterator[str]:
    dequantize = find_dequantization(job.model)
    if job.plan.model.quantize_experts:
        job.add_note("Quantize the experts in your code: bitsandbytes skips their stacks.")
    if dequantize and dequantize.format == "int8":
        yield format_trainer_option("model.quantization=int8", "true")
    elif dequantize and dequantize.format in BLOCKWISE_4_BIT:
        yield format_trainer_option("model.quantization=nf4", "true")
        yield format_trainer_option("4_bit_format", dequantize.format)
        yield format_trainer_option(
            "model.double_quantization", json.dumps(dequantize.is_double_quantized)
        )
        if job.plan.parallelism.zero > 1:  # only floating-point parameters can be sharded
            yield format_option("bnb_4bit_quant_storage", weight_dtype(job))
