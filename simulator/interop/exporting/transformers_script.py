"""Export a complete training script for Transformers, under accelerate or DeepSpeed.

The script is `templates/train_transformers.py.txt`. All that depends on the plan is its `JOB`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.quantization import (
    BITSANDBYTES_FORMATS,
    BLOCKWISE_4_BIT,
    find_dequantization,
)
from rehearsal.simulator.interop.exporting import accelerate, deepspeed, trainer_arguments
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import (
    build_python_script,
    iter_job_variables,
)
from rehearsal.simulator.interop.exporting.python_source import fill_template
from rehearsal.simulator.interop.exporting.transformers_config import (
    build_transformers_config,
    get_class_suffix,
)
from rehearsal.simulator.interop.exporting.trl_script import build_trl_settings, uses_trl
from rehearsal.simulator.planning.libraries.families.huggingface import (
    ACCELERATE_OPTIONS,
)
from rehearsal.simulator.planning.libraries.layout_rules import is_model_parallel
from rehearsal.simulator.planning.model_setup.moe_implementation import (
    has_experts,
    resolve_grouped_gemm,
)

SUPPORTED_KEYS = (
    *accelerate.SUPPORTED_KEYS,
    *deepspeed.SUPPORTED_KEYS,
    "parallelism.recompute_stops",
    "model.fused_loss",
    "training.ema",
)
"""Keys that this format expresses, in addition to the layout."""
_Settings = Iterator[tuple[str, Any]]
_DTYPES = trainer_arguments.DTYPES
_OPTIMIZERS: dict[str, dict[str, Any]] = {
    "adam": {"class": "torch.optim.AdamW", "fused": True},
    "adam-fp32": {"class": "bitsandbytes.optim.AdamW32bit"},
    "adam-8bit": {"class": "bitsandbytes.optim.AdamW8bit"},
    "adam-4bit": {"class": "torchao.optim.AdamW4bit"},
    "adafactor": {
        "class": "transformers.Adafactor",
        "relative_step": False,
        "scale_parameter": False,
    },
    "adagrad": {"class": "torch.optim.Adagrad"},
    "lion": {"class": "bitsandbytes.optim.Lion32bit"},
    "sgd": {"class": "torch.optim.SGD"},
    "momentum": {"class": "torch.optim.SGD", "momentum": 0.9},
}
_EMA_DECAY = 0.9999  # the default of diffusers
_LEARNING_RATE = 5e-5  # the Trainer's default


def render(job: ExportJob) -> str:
    """Return the training script, with its launch command in a leading comment."""
    job.add_note("For Transformers 5.27 and accelerate 1.16.")
    return build_python_script(job, fill_template("train_transformers", script_settings(job)))


def can_split_batch(job: ExportJob) -> bool:
    """Return whether the script could give a job's replicas unequal numbers of micro-batches."""
    parallelism = job.plan.parallelism
    is_ddp = parallelism.zero == 0 and not is_model_parallel(parallelism)
    return is_ddp and not job.uses_deepspeed and not uses_trl(job.plan)


def script_settings(job: ExportJob) -> dict[str, Any]:
    """Return the script's `JOB`, and record in `job.issues` what it cannot express."""
    settings = {
        "world_size": job.plan.world_size,
        "steps": job.train_steps,
        **_batch_settings(job),
        **dict(_model_settings(job)),
        **_precision_settings(job),
        "lora": dict(_lora_settings(job)),
        "quantization": dict(_quantization_settings(job)),
        **dict(_optimizer_settings(job)),
        **dict(_parallel_settings(job)),
        "environment": dict(iter_job_variables(job)),
        "kernel_packages": {package.module: package.remedy for package in job.kernel_packages},
    }
    # TRL's arguments are a translation of the other settings, so they come last.
    settings["trl"] = build_trl_settings(job, settings) if uses_trl(job.plan) else {}
    return settings


def _batch_settings(job: ExportJob) -> dict[str, Any]:
    batch = job.plan.batch
    shape = job.model.shape
    if shape is None:  # `_model_settings` rejects the model
        return {}

    # The script draws sample lengths from this distribution. Without it, all samples are full.
    lengths = {}
    if batch.mean_length and batch.padding != "packed":
        deviation = (
            batch.mean_length / 2 if batch.length_deviation is None else batch.length_deviation
        )
        lengths = {
            "mean": batch.mean_length,
            "deviation": deviation,
            "padding": batch.padding or "longest",
        }

    batch_sizes: dict[str, Any] = {"micro_batch_size": batch.micro}
    if counts := job.uneven_microbatches:
        batch_sizes["micro_batches_by_replica"] = list(counts)
        job.add_note("Replicas run unequal numbers of micro-batches, which the Trainer cannot do.")
    if batch.evaluation:
        batch_sizes["eval_batch_size"] = batch.evaluation
    decoder_length = shape.decoder_length or shape.sequence_length
    return {
        **batch_sizes,
        "gradient_accumulation_steps": job.plan.num_microbatches,
        "sequence_length": shape.sequence_length,
        "decoder_length": decoder_length if shape.has_encoder else 0,
        "next_sentence": get_class_suffix(shape) == "PreTraining",
        "vocab_size": shape.vocabulary,
        "lengths": lengths,
    }


def _model_settings(job: ExportJob) -> _Settings:
    plan = job.plan
    shape = job.model.shape
    try:
        yield "config", build_transformers_config(plan.model, job.model)
    except ValueError as error:
        job.reject_model(str(error))
    if shape is None:
        return
    yield "model_class", f"AutoModelFor{get_class_suffix(shape)}"

    # Reject what the script cannot apply to a model that it builds from a config.
    if shape.is_classifier:
        job.require("parallelism.tensor", 1)
        job.require("parallelism.context", 1)
    if plan.model.kernels == "unsloth":
        job.reject(
            "model.kernels", 'Unsloth needs a checkpoint: export to accelerate, or use "liger"'
        )
    if plan.model.fake_quantization:
        job.reject("model.fake_quantization", "export to accelerate, or remove the key")

    # Transformers selects these kernels when it builds the model, by arguments of `from_config`.
    options = {"attn_implementation": trainer_arguments.attention_implementation(job)}
    if has_experts(job.model) and not (shape.modeling and shape.modeling.runs_all_experts):
        # Transformers has no Triton experts. It builds PyTorch's, which Liger then replaces.
        grouped_gemm = resolve_grouped_gemm(plan.source).replace("triton", "torch")
        options["experts_implementation"] = trainer_arguments.EXPERTS_IMPLEMENTATIONS.get(
            grouped_gemm
        )
    yield "model_options", options

    # The script applies the remaining settings to the built model.
    fuses_loss = plan.model.fused_loss is not False and not shape.is_classifier
    yield "liger", {"fused_linear_cross_entropy": fuses_loss} if shape.has_liger else {}
    yield "compile", shape.kernels == "compiled"
    checkpointing = {"use_reentrant": plan.parallelism.recompute_stops is False}
    yield "gradient_checkpointing", checkpointing if plan.parallelism.recompute == "full" else {}
    yield "offload_activations", plan.training.offload_activations


def _precision_settings(job: ExportJob) -> dict[str, Any]:
    training = job.plan.training
    model = job.plan.model
    job.require("training.precision", *_DTYPES)
    is_16_bit = training.precision in {"bf16", "fp16"}
    dtype = trainer_arguments.weight_dtype(job)
    # Autocast is needed where weights or adapters are stored in fp32 but compute in 16 bits.
    # Adapters that also compute in fp32 must run without it.
    is_mixed = (
        training.master_weights or dtype == "float32" or model.adapter_precision == "autocast"
    )
    is_mixed = is_mixed or model.kernels == "huggingface-autocast"
    is_mixed = is_mixed and model.adapter_precision != "fp32"
    return {
        "dtype": dtype,
        "mixed_precision": training.precision if is_16_bit and is_mixed else "no",
        "tf32": training.precision == "tf32",
    }


def _lora_settings(job: ExportJob) -> _Settings:
    model = job.plan.model
    if not model.lora_rank:
        return
    yield "r", model.lora_rank
    if job.model.shape and job.model.shape.is_classifier:
        yield "task_type", trainer_arguments.PEFT_TASK_TYPES[job.model.shape.task]
    targets = trainer_arguments.lora_targets(job)
    # PEFT recognizes "all-linear" only as a string, not within a list.
    yield "target_modules", "all-linear" if targets == ["all-linear"] else targets
    if parameters := trainer_arguments.lora_parameters(job):
        yield "target_parameters", parameters
    if model.lora_dropout:
        yield "lora_dropout", model.lora_dropout
    if model.modules_to_save:
        yield "modules_to_save", list(model.modules_to_save)
    # These are no fields of `LoraConfig`. They tell the script what to cast to fp32.
    yield "autocast_adapter_dtype", model.adapter_precision in {"autocast", "fp32"}
    if job.plan.has_upcast_frozen_weights:
        yield "upcast_frozen_weights", True
    if model.modules_to_save and job.plan.param_precision != "fp32":
        yield "upcast_modules_to_save", False


def _quantization_settings(job: ExportJob) -> _Settings:
    dequantize = find_dequantization(job.model)
    if dequantize is None:
        return
    if dequantize.format in BITSANDBYTES_FORMATS and find_dequantization(job.model, ExpertLinear):
        yield "quantize_experts", True
        # PEFT 0.22 fails on its second pass through a quantized stack with an adapter.
        has_adapters = any(layer.expert_parameters for layer in job.model.layer_counts)
        if has_adapters or dequantize.format == "int8" or job.plan.parallelism.zero == 3:
            job.reject("model.quantization", "quantized experts need 4 bits, no LoRA and no ZeRO-3")

    # The other settings are the arguments of `BitsAndBytesConfig`.
    if dequantize.format in BLOCKWISE_4_BIT:
        dtype = _DTYPES.get(job.plan.training.precision)
        yield "load_in_4bit", True
        yield "bnb_4bit_quant_type", dequantize.format
        yield "bnb_4bit_use_double_quant", dequantize.is_double_quantized
        yield "bnb_4bit_compute_dtype", dtype
        if job.plan.parallelism.zero > 1:  # only floating-point parameters can be sharded
            yield "bnb_4bit_quant_storage", dtype
    elif dequantize.format == "int8":
        yield "load_in_8bit", True
    else:
        job.reject_model(f"{dequantize.format} weights come only from a checkpoint")


def _optimizer_settings(job: ExportJob) -> _Settings:
    training = job.plan.training
    job.require("training.optimizer", *_OPTIMIZERS)
    optimizer = {**_OPTIMIZERS.get(training.optimizer, {}), "lr": _LEARNING_RATE}
    if accelerate.needs_torchao_adam(job.plan):
        optimizer["class"] = "torchao.optim.AdamW8bit"
    if optimizer.get("fused"):
        is_fsdp1 = job.plan.parallelism.zero > 1 and not job.plan.has_dtensor_parameters
        # Fused Adam fails on the flags of FSDP1's loss scaler.
        has_fsdp1_scaler = is_fsdp1 and training.precision == "fp16"
        if training.foreach or has_fsdp1_scaler:
            del optimizer["fused"]
            optimizer["foreach"] = training.foreach
    if job.uses_deepspeed and not deepspeed.is_optimizer_passed(job):
        optimizer = {}  # DeepSpeed's config names its own
    yield "optimizer", optimizer
    if training.ema and job.plan.parallelism.zero == 3 and job.uses_deepspeed:
        job.reject("training.ema", "DeepSpeed's ZeRO-3 hides the weights' shards")
    yield "ema_decay", _EMA_DECAY if training.ema else None
    yield "max_grad_norm", 1.0
    yield "set_to_none", training.set_to_none


def _parallel_settings(job: ExportJob) -> _Settings:
    parallelism = job.plan.parallelism
    if job.uses_deepspeed:
        # Under DeepSpeed, the script has only ZeRO, and the engine reduces and clips gradients.
        for name in ("tensor", "pipeline", "context", "expert"):
            job.require(f"parallelism.{name}", 1)
        if parallelism.reduce_each is False:
            job.reject("parallelism.reduce_each")
        yield "ddp", {}
        yield "fsdp", {}
        yield "mesh", {}
        yield "sync_each_batch", True
        yield "deepspeed", deepspeed.build_config(job) | {"gradient_clipping": 1.0}
        return

    accelerate.check_layout(job)
    job.require("synchronization.overlap", True)
    is_sharded = accelerate.is_sharded(job)
    ddp = {"bucket_cap_mb": accelerate.bucket_megabytes(job), "find_unused_parameters": False}
    yield "ddp", ddp if parallelism.data > 1 and not is_sharded else {}
    yield "fsdp", dict(_fsdp_settings(job)) if is_sharded else {}
    # Without their YAML prefix, the sizes are the arguments of `ParallelismConfig`. The CP
    # strategy belongs to its handler instead.
    mesh = {
        name.removeprefix("parallelism_config_"): value
        for name, value in accelerate.mesh_settings(job).items()
    }
    yield "cp_comm_strategy", mesh.pop("cp_comm_strategy", None)
    yield "mesh", mesh
    yield "sync_each_batch", is_sharded and parallelism.reduce_each is not False
    yield "deepspeed", {}


def _fsdp_settings(job: ExportJob) -> _Settings:
    """Yield the arguments of accelerate's `FullyShardedDataParallelPlugin`."""
    settings = accelerate.fsdp_settings(job)
    training = job.plan.training
    version = settings[ACCELERATE_OPTIONS["parallelism.fsdp_version"]]
    yield "fsdp_version", version
    yield "reshard_after_forward", settings[ACCELERATE_OPTIONS["parallelism.reshard"]]
    yield "auto_wrap_policy", settings[ACCELERATE_OPTIONS["wrap_policy"]].lower()
    yield "cpu_offload", training.has_cpu_optimizer
    if version == 1:  # otherwise, a flat parameter cannot mix frozen and trainable weights
        yield "use_orig_params", True
    if _precision_settings(job)["mixed_precision"] != "no":
        # accelerate's own policy would reduce gradients in the compute dtype.
        dtype = _DTYPES[training.precision]
        policy = {
            "param_dtype": dtype,
            "reduce_dtype": _DTYPES.get(training.gradient_precision, dtype),
        }
        if version == 1:  # FSDP2's policy has no such field
            policy["buffer_dtype"] = dtype
        yield "mixed_precision_policy", policy
