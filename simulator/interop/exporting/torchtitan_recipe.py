"""Export a Python recipe for torchtitan 0.4.

The recipe is `templates/train_torchtitan.py.txt`. All that depends on the plan is its `JOB`.
"""

from __future__ import annotations

from typing import Any

from rehearsal.models.fine_tuning.lora import ALL_LINEAR_GROUPS
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.simulator.interop.exporting import torchtitan
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import (
    build_python_script,
    iter_job_variables,
)
from rehearsal.simulator.interop.exporting.moe_router import apply_forced_balance
from rehearsal.simulator.interop.exporting.python_source import fill_template
from rehearsal.simulator.interop.exporting.shape_features import (
    GPT_OSS_FIELDS,
    find_unsupported_features,
    is_gpt_oss,
)
from rehearsal.simulator.planning.libraries.families.torchtitan import (
    TORCHTITAN_0_4_OPTIONS,
    TORCHTITAN_OPTIONS,
    TORCHTITAN_SCHEDULES,
)
from rehearsal.simulator.planning.model_setup.moe_implementation import has_experts
from rehearsal.simulator.planning.specs.expert_shard import assumes_real_router

SUPPORTED_KEYS = (
    "training.ema",
    *("model.loss_chunks", "model.mtp_layers", "model.lora_rank", "parallelism.reduce_each"),
    *("training.offload", "training.offload_parameters", "training.quantized"),
    *("training.moe_dispatcher", "training.cuda_graph", "training.master_weights"),
    "training.foreach",
)
"""Keys that this format expresses, in addition to the layout."""
_Settings = dict[str, Any]
_DTYPES = {"bf16": "bfloat16", "fp32": "float32"}
_REMAT_CONFIGS = {
    "elementwise": "DefaultActivationRematConfig",
    "full": "FullActivationRematConfig",
}
_CONVERTER_PREFIXES = {"mxfp8": "MXFP8", "nvfp4": "NVFP4"}
_DISPATCHERS = {"deepep": "DeepEPTokenDispatcher", "hybridep": "HybridEPTokenDispatcher"}
_LORA_MODULES = {"qkv": ["wqkv"], "attention": ["wqkv", "wo"], "mlp": ["w13", "w2"]}
_LEARNING_RATE = 3e-4  # that of its Llama 3 8B recipe


def render(job: ExportJob) -> str:
    """Return the recipe, which starts the trainer when it is run with torchrun."""
    job.add_note("For torchtitan 0.4.0, which needs PyTorch 2.15.")
    return build_python_script(job, fill_template("train_torchtitan", recipe_settings(job)))


def recipe_settings(job: ExportJob) -> dict[str, Any]:
    """Return the recipe's `JOB`, and record in `job.issues` what it cannot express."""
    parallelism = job.plan.parallelism
    training = job.plan.training
    context_method = parallelism.context_method if parallelism.context > 1 else None
    job.require("training.optimizer", "adam", "adam-bf16")
    if assumes_real_router(job.plan.source):
        job.add_note("With `balance_experts`, predict it with parallelism.expert_imbalance = 1.")
    apply_forced_balance(job)
    return {
        "model": _model_settings(job),
        # Only FlexAttention can attend to all-gathered keys.
        "attn_backend": "flex" if context_method == "all-gather" else "varlen",
        "compile": job.plan.model.kernels == "compiled",
        "converters": _converters(job),
        "lora": _lora_settings(job),
        "loss_chunks": _count_loss_chunks(job),
        "training": _training_settings(job),
        "adamw": _adamw_settings(job),
        "ema": training.ema,
        "parallelism": _parallelism_settings(job),
        "context_method": context_method,
        "async_tensor_parallel": parallelism.async_tensor,
        "token_dispatcher": _DISPATCHERS.get(torchtitan.get_dispatcher(job)),
        "balance_experts": has_experts(job.model),
        "activation_remat": _REMAT_CONFIGS.get(parallelism.recompute),
        "environment": dict(iter_job_variables(job)),
    }


def _count_loss_chunks(job: ExportJob) -> int:
    """Return the fewest chunks, from the plan's on, that divide a rank's tokens equally."""
    num_tokens = job.plan.batch.micro * job.model.tokens_per_sample // job.plan.parallelism.context
    least = min(job.plan.model.loss_chunks or 1, num_tokens)
    return next(count for count in range(least, num_tokens + 1) if num_tokens % count == 0)


def _adamw_settings(job: ExportJob) -> _Settings:
    training = job.plan.training
    settings: _Settings = {
        "lr": _LEARNING_RATE,
        "fused": not training.foreach,
        "foreach": training.foreach,
    }
    if training.optimizer == "adam-bf16":
        job.require("training.foreach", False)  # only the fused kernel takes bf16 moments
        settings["moment_dtype"] = "bfloat16"
    return settings


def _model_name(shape: TransformerShape) -> str:
    """Return the torchtitan model whose layers can be given the dimensions of a shape."""
    if shape.latent:
        return "deepseek_v3"
    if is_gpt_oss(shape):
        return "gpt_oss"
    traits = shape.traits
    # Llama 3 is the plain case. The recipe builds every other variation from Qwen3's layers.
    has_variation = shape.experts or shape.window or traits.has_head_norms or traits.qkv_bias
    return "qwen3" if has_variation or shape.heads * shape.head_dim != shape.hidden else "llama3"


def _model_settings(job: ExportJob) -> _Settings:
    shape = job.model.shape
    if shape is None or shape.family != "llama":
        job.reject_model("it is not a Llama-style transformer")
        return {}
    if features := find_unsupported_features(shape, GPT_OSS_FIELDS if is_gpt_oss(shape) else ()):
        job.reject_model(f"torchtitan has no model with its {', '.join(features)}")
    job.require("model.attention", "flash")
    if job.plan.model.mtp_layers and not shape.latent:
        job.reject("model.mtp_layers", "only its DeepSeek model has MTP layers")
    return {
        "name": _model_name(shape),
        "n_layers": shape.layers,
        "dim": shape.hidden,
        "hidden_dim": shape.feed_forward,
        "n_heads": shape.heads,
        "n_kv_heads": shape.kv_heads,
        "head_dim": shape.head_dim,
        "vocab_size": shape.vocabulary,
        "tied": shape.tied,
        "qk_norm": shape.traits.has_head_norms,
        "qkv_bias": shape.traits.qkv_bias,
        "sliding_window": shape.window,
        "mtp_layers": job.plan.model.mtp_layers or 0,
        "mla": _mla_settings(shape),
        "moe": _moe_settings(shape),
    }


def _mla_settings(shape: TransformerShape) -> _Settings:
    if (latent := shape.latent) is None:
        return {}
    return {
        "q_lora_rank": latent.q_lora_rank,
        "kv_lora_rank": latent.kv_lora_rank,
        "qk_nope_head_dim": latent.qk_nope_head_dim,
        "qk_rope_head_dim": latent.qk_rope_head_dim,
        "v_head_dim": latent.v_head_dim,
    }


def _moe_settings(shape: TransformerShape) -> _Settings:
    if (experts := shape.experts) is None:
        return {}
    return {
        "num_experts": experts.experts,
        "top_k": experts.top_k,
        "hidden_dim": experts.expert_feed_forward,
        "shared_hidden_dim": experts.shared_ffn_hidden,
        "dense_layers": experts.dense_layers,
    }


def _converters(job: ExportJob) -> _Settings:
    training = job.plan.training
    converters: _Settings = {}
    if prefix := _CONVERTER_PREFIXES.get(training.precision):
        # Linear layers and the experts' grouped GEMMs have separate converters. The list of
        # modules leaves the router and the LM head unquantized.
        if training.quantized != "experts":
            modules = ["attention", "shared_experts", "feed_forward.w13", "feed_forward.w2"]
            converters[f"{prefix}LinearConverter"] = {"fqns": modules}
        if training.quantized != "dense" and has_experts(job.model):
            converters[f"{prefix}GroupedLinearConverter"] = {}
            if torchtitan.get_dispatcher(job) == "deepep":
                job.reject("training.quantized", 'DeepEP cannot pad: use "dense" or HybridEP')
    return converters


def _lora_settings(job: ExportJob) -> _Settings:
    model = job.plan.model
    shape = job.model.shape
    if not model.lora_rank or shape is None:
        return {}
    if shape.experts or shape.latent:
        job.reject("model.lora_rank", "export LoRA on this model to transformers")
    targets = model.lora_targets or "all"
    if targets in ALL_LINEAR_GROUPS:
        modules = _LORA_MODULES["attention"] + _LORA_MODULES["mlp"]
    else:
        job.require("model.lora_targets", "all", *_LORA_MODULES)
        modules = _LORA_MODULES.get(str(targets), [])
    if targets != "qkv":
        job.add_note("torchtitan has one adapter for Q, K and V, and one for gate and up.")
    return {"rank": model.lora_rank, "target_modules": modules}


def _field(key: str) -> str:
    """Return the name of an option within its section of the config."""
    names = TORCHTITAN_0_4_OPTIONS if key in TORCHTITAN_0_4_OPTIONS.names else TORCHTITAN_OPTIONS
    return names[key].partition(".")[2]


def _training_settings(job: ExportJob) -> _Settings:
    plan = job.plan
    training = job.plan.training
    length = job.model.tokens_per_sample
    job.require("training.precision", *_DTYPES, *_CONVERTER_PREFIXES)
    job.require("training.gradient_precision", *_DTYPES)
    dtype = _DTYPES.get(training.precision, "bfloat16")
    if training.cuda_graph and plan.parallelism.expert > 1:
        job.reject("training.cuda_graph", "expert parallelism synchronizes with the host")
    if training.has_cpu_optimizer and plan.parallelism.zero != 3:
        job.reject("training.offload", "it needs parallelism.zero = 3")
    return {
        _field("model.sequence_length"): length,
        # torchtitan 0.4 counts its batches in tokens, not in samples.
        _field("micro_batch_tokens"): plan.batch.micro * length,
        _field("step_tokens"): plan.batch.global_ * length,
        _field("run.steps"): job.train_steps,
        # FSDP's fp32 shards are the master weights, which it casts to the compute dtype.
        "dtype": "float32" if training.master_weights else dtype,
        _field("training.precision"): dtype,
        "mixed_precision_reduce": _DTYPES.get(training.gradient_precision),
        _field("training.offload"): training.has_cpu_optimizer,
        _field("training.cuda_graph=false"): not training.cuda_graph,
    }


def _parallelism_settings(job: ExportJob) -> _Settings:
    parallelism = job.plan.parallelism
    shard_degree = torchtitan.dp_shard_degree(job)
    has_pipeline = parallelism.pipeline > 1
    if has_pipeline and parallelism.reduce_each:
        job.reject("parallelism.reduce_each", "its pipelines reduce once per step")
    is_gathered = parallelism.context > 1 and parallelism.context_method == "all-gather"
    # Without sharding, FSDP would all-reduce after every micro-batch, which DDP does not.
    is_deferred = parallelism.reduce_each is False or parallelism.zero == 0
    settings: _Settings = {
        # torchtitan splits the DP size into a replicate degree and a shard degree.
        _field("parallelism.data"): parallelism.data // shard_degree,
        _field("parallelism.shard"): shard_degree,
        **{
            _field(f"parallelism.{name}"): getattr(parallelism, name)
            for name in ("tensor", "pipeline", "context", "expert", "sequence")
        },
        "balance_context": is_gathered and parallelism.context_balanced,
        _field("parallelism.reshard"): torchtitan.reshard_policy(job),
        "fsdp_defer_gradient_reduction": is_deferred and not has_pipeline,
    }
    if has_pipeline:
        # Naming each stage's modules fixes the plan's partition.
        modules = torchtitan.module_names_by_stage(job, head="lm_head")
        settings |= {
            _field("parallelism.schedule"): job.library_value(
                "parallelism.schedule", TORCHTITAN_SCHEDULES
            ),
            _field("num_microbatches"): job.plan.num_microbatches,
            _field("stage_modules"): modules,
        }
    return settings
