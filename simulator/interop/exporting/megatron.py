"""Export a Megatron-LM launch script, also for Megatron-Bridge and NeMo plans."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from rehearsal.models.transformer_layers.transformer_shape import MoeShape, TransformerShape
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import build_launch_script, format_option
from rehearsal.simulator.interop.exporting.moe_router import (
    apply_forced_balance,
    count_router_groups,
)
from rehearsal.simulator.interop.exporting.shape_features import (
    GPT_OSS_FIELDS,
    find_unsupported_features,
    is_gpt_oss,
)
from rehearsal.simulator.planning.libraries.families.megatron import (
    MEGATRON_CP_METHODS,
    MEGATRON_FP8_RECIPES,
    MEGATRON_GRAPH_MODULES,
    MEGATRON_MOMENT_OPTIONS,
    MEGATRON_OPTIMIZERS,
    MEGATRON_OPTIONS,
    MEGATRON_SHARDING_BY_ZERO_STAGE,
    format_pipeline_layout,
)
from rehearsal.simulator.planning.libraries.layout_rules import checkpointed_blocks_per_stage
from rehearsal.simulator.planning.model_setup.model_builder import materializes_attention_scores
from rehearsal.simulator.planning.model_setup.moe_implementation import has_permute_fusion
from rehearsal.simulator.planning.precision.low_precision import (
    LOW_PRECISION_FORMATS,
    high_precision_dtype,
)
from rehearsal.simulator.planning.specs.expert_shard import assumes_real_router
from rehearsal.simulator.planning.specs.sharding import stores_fp8_params
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS

SUPPORTED_KEYS = (
    *("model.fused_loss", "model.mtp_layers", "parallelism.expert_nodes"),
    *("parallelism.overlap_sends", "training.offload", "training.amax_reduction_group"),
    *("training.cuda_graph", "training.fused_accumulation", "training.attention_kernel"),
    *("training.moe_dispatcher", "synchronization.overlap", "synchronization.bucket"),
    *("training.permute_fusion", "training.router_fusion", "training.cuda_graph_modules"),
    *("training.precision_aware_optimizer", "training.offload_fraction"),
    *("training.shared_expert_overlap", "training.fp8_param_gather"),
)
"""Keys that this format expresses, in addition to the layout."""

_LOG_INTERVAL = 5  # steps

_EXPORTED_FIELDS = {
    *("norm", "is_gated", "is_rotary", "has_dropout", "projection_bias", "feed_forward_bias"),
    *("capacity_factor", "has_shared_gate", "windowed", "has_sinks"),
}
"""The fields of a shape that this format has options for, besides the common ones."""


def _format_key_option(key: str, *values: object) -> str:
    """Format the Megatron-LM option that `MEGATRON_OPTIONS` lists under a key.

    A flag that stands for one value of a plan key is listed under "key=value".
    """
    return format_option(MEGATRON_OPTIONS[key], *values)


def _model_options(job: ExportJob) -> Iterator[str]:
    """Yield Megatron-LM's architecture options, or record that the model is unsupported."""
    shape = job.model.shape
    if shape is None:
        job.reject_model("it is not a transformer")
        return
    if features := _unsupported_features(shape):
        job.reject_model(f"export has no options for its {', '.join(features)}")
        return

    for name in ("layers", "hidden", "feed_forward", "heads", "sequence_length"):
        yield _format_key_option(f"model.{name}", getattr(shape, name))
    # Megatron-LM requires this option, also for a model without learned positions.
    yield format_option("max-position-embeddings", shape.positions or shape.sequence_length)
    # The plan's vocabulary is already padded.
    yield _format_key_option("model.vocabulary", shape.vocabulary)
    yield format_option("make-vocab-size-divisible-by", 1)
    yield from _attention_options(shape)
    yield from _block_options(shape)
    if num_mtp_layers := job.plan.model.mtp_layers:
        if shape.positions:
            job.reject("model.mtp_layers", "MTP needs rotary position embeddings")
        yield _format_key_option("model.mtp_layers", num_mtp_layers)
    if shape.experts:
        yield from _expert_options(shape.experts, shape.layers)
        yield from _grouped_gemm_options(job, shape)
        yield from _moe_execution_options(job)


def _moe_execution_options(job: ExportJob) -> Iterator[str]:
    """Yield the options for the experts' capacity, and for fusion and overlap in MoE layers."""
    has_ep = job.plan.parallelism.expert > 1
    if capacity_factor := job.plan.model.capacity_factor:
        if job.plan.moe_dispatcher == "deepep" and has_ep:
            job.reject("model.capacity_factor", "DeepEP cannot pad the experts' inputs")
        yield _format_key_option("model.capacity_factor", capacity_factor)
        # The factor alone only drops tokens, but the plan gives every expert its full capacity.
        yield format_option("moe-pad-expert-input-to-capacity")
    if has_permute_fusion(job.plan.source):
        yield _format_key_option("training.permute_fusion")
    if job.plan.training.router_fusion:
        yield _format_key_option("training.router_fusion")
    if job.plan.training.shared_expert_overlap and has_ep:  # it overlaps with EP's all-to-alls
        yield _format_key_option("training.shared_expert_overlap")


def _grouped_gemm_options(job: ExportJob, shape: TransformerShape) -> Iterator[str]:
    is_loop = job.plan.training.grouped_gemm == "loop"
    if not is_loop and any("bf16" not in device.peak for device in job.devices):
        job.add_note('Grouped GEMMs need Ampere: predict with training.grouped_gemm = "loop".')
        is_loop = True
    yield _format_key_option("training.grouped_gemm=loop" if is_loop else "training.grouped_gemm")
    if shape.traits.projection_bias and not is_loop:
        yield format_option("no-bias-dropout-fusion")  # grouped experts add their own biases


def _unsupported_features(shape: TransformerShape) -> list[str]:
    """Return the names of the model's features that cannot be exported to Megatron-LM."""
    if shape.traits.projection_bias and shape.experts and shape.experts.shared_ffn_hidden:
        return ["shared experts with biases"]
    if is_gpt_oss(shape):
        return find_unsupported_features(shape, _EXPORTED_FIELDS | GPT_OSS_FIELDS)
    features = find_unsupported_features(shape, _EXPORTED_FIELDS)
    # One option, --disable-bias-linear, removes the biases of both attention and MLP.
    if shape.traits.projection_bias != shape.traits.feed_forward_bias:
        features.append("mixed biases")
    return features


def _attention_options(shape: TransformerShape) -> Iterator[str]:
    # MLA has its own ranks and head dimensions, which replace --kv-channels.
    if latent := shape.latent:
        yield format_option("multi-latent-attention")
        for name in ("q_lora_rank", "kv_lora_rank", "qk_nope_head_dim", "v_head_dim"):
            if getattr(latent, name):
                yield _format_key_option(f"model.{name}", getattr(latent, name))
        yield _format_key_option("model.qk_rope_head_dim", latent.qk_rope_head_dim)
    else:
        yield _format_key_option("model.head_dim", shape.head_dim)
    if shape.kv_heads != shape.heads:  # the number of groups has no effect without the flag
        yield format_option("group-query-attention")
        yield _format_key_option("model.kv_heads", shape.kv_heads)
    if shape.latent or shape.traits.has_head_norms:  # under MLA, it normalizes the latents
        yield format_option("qk-layernorm")
    if 0 < shape.window < shape.sequence_length:
        # The window is (left, right) and does not count the token itself.
        yield format_option("window-size", f"{shape.window - 1},0")
        if shape.windowed < 1:
            yield format_option("window-attn-skip-freq", _window_pattern(shape))
    if shape.traits.has_sinks:
        yield format_option("softmax-type", "learnable")
    if shape.attention == "materialized":
        yield _format_key_option("training.attention_kernel", "unfused")


def _window_pattern(shape: TransformerShape) -> str:
    """Return which layers have a sliding window (1), with the others spread evenly among them."""
    num_full = round((1 - shape.windowed) * shape.layers)
    if num_full and shape.layers % num_full == 0:
        return str(shape.layers // num_full)  # every n-th layer has full attention
    # Otherwise all layers are listed. A layer has full attention where this running count rises.
    full_counts = [index * num_full // shape.layers for index in range(shape.layers + 1)]
    flags = ["1" if before == after else "0" for before, after in pairwise(full_counts)]
    return f"[{','.join(flags)}]"


def _block_options(shape: TransformerShape) -> Iterator[str]:
    # Megatron-LM defaults to GPT-2: learned positions, LayerNorm, GELU, biases, dropout and tied
    # embeddings. Only the differences need options.
    traits = shape.traits
    if traits.is_rotary:
        yield format_option("position-embedding-type", "rope")
    elif not shape.positions:
        yield format_option("position-embedding-type", "none")
    if traits.norm == "rms":
        yield format_option("normalization", "RMSNorm")
    if is_gpt_oss(shape):  # as in Megatron-LM's examples/gptoss
        yield format_option("quick-geglu")
        yield format_option("glu-linear-offset", 1.0)
        yield format_option("activation-func-clamp-value", 7.0)
    elif traits.is_gated:
        yield format_option("swiglu")
    if not traits.projection_bias:
        yield format_option("disable-bias-linear")
        if traits.qkv_bias:
            yield format_option("add-qkv-bias")
    if not traits.has_dropout:
        yield format_option("hidden-dropout", 0)
        yield format_option("attention-dropout", 0)
    if not shape.tied:
        yield _format_key_option("model.tied_embeddings=false")


def _expert_options(experts: MoeShape, num_layers: int) -> Iterator[str]:
    for name in ("experts", "top_k", "expert_feed_forward"):
        yield _format_key_option(f"model.{name}", getattr(experts, name))
    if experts.top_k == 1:
        yield format_option("moe-router-pre-softmax")  # a softmax of one logit has no gradient
    if experts.shared_ffn_hidden:
        yield _format_key_option("model.shared_experts", experts.shared_ffn_hidden)
    if experts.has_shared_gate:
        yield format_option("moe-shared-expert-gate")
    if num_dense_layers := experts.dense_layers:
        # Megatron-LM evaluates this list expression, in which 0 is a dense and 1 an MoE layer.
        pattern = f"([0]*{num_dense_layers}+[1]*{num_layers - num_dense_layers})"
        yield _format_key_option("model.dense_layers", pattern)


def render(job: ExportJob) -> str:
    """Return the text of the Megatron-LM launch script for the exported plan."""
    shape = job.model.shape
    parallelism = job.plan.parallelism
    is_bert = shape is not None and shape.family == "bert"
    job.add_note("Run it from a checkout of Megatron-LM 0.21, with your own learning rate.")
    data_args = _list_data_options(job, is_bert=is_bert)  # first, so that its notes come first
    argument_groups = {
        "MODEL_ARGS": _model_options(job),
        "PARALLEL_ARGS": (
            *_parallel_size_options(job),
            *_pipeline_options(job),
            *_moe_dispatch_options(job),
            *_data_parallel_options(job),
            *list_recompute_options(job),
        ),
        "TRAINING_ARGS": (*_training_options(job), *_precision_options(job), *_kernel_options(job)),
        "DATA_ARGS": data_args,
    }

    # One hardware queue keeps tensor-parallel collectives ahead of the GEMMs. FSDP and
    # the overlap of expert all-to-alls need several.
    needs_multiple_cuda_queues = parallelism.zero > 1 or parallelism.overlap_passes
    environment = {"CUDA_DEVICE_MAX_CONNECTIONS": "32" if needs_multiple_cuda_queues else "1"}
    if job.plan.training.cuda_graph_modules and job.plan.training.expandable_segments:
        environment["NCCL_GRAPH_REGISTER"] = "0"  # Megatron-LM requires it for this pair
    program = "examples/bert/pretrain_bert.py" if is_bert else "pretrain_gpt.py"
    return build_launch_script(job, program, argument_groups, environment)


def _list_data_options(job: ExportJob, *, is_bert: bool) -> list[str]:
    """Return the options for data and tokenizer: mock data, if the training program has it."""
    if is_bert:
        return [
            '--data-path "${DATA_PATH:?BERT has no mock data}"',
            '--vocab-file "${VOCAB_FILE:?set it to the WordPiece vocabulary}"',
            format_option("tokenizer-type", "BertWordPieceLowerCase"),
        ]
    job.add_note("It trains on mock data until you replace DATA_ARGS.")
    if assumes_real_router(job.plan.source):
        job.add_note(
            "On mock data, an untrained router sends most tokens to a few experts. For a",
            "benchmark, predict and export with parallelism.expert_imbalance = 1.",
        )
    return [format_option("mock-data"), format_option("tokenizer-type", "NullTokenizer")]


def _boolean_options(job: ExportJob, *keys: str) -> Iterator[str]:
    return (_format_key_option(key) for key in keys if job.get_value(key))


def _parallel_size_options(job: ExportJob) -> Iterator[str]:
    parallelism = job.plan.parallelism
    # The DP size has no option: Megatron-LM derives it from the world size.
    for name in ("tensor", "pipeline", "context", "expert"):
        if getattr(parallelism, name) > 1 or name in {"tensor", "pipeline"}:
            yield _format_key_option(f"parallelism.{name}", getattr(parallelism, name))
    if parallelism.has_unsharded_experts:  # by default, experts have the TP size of other layers
        yield _format_key_option("parallelism.expert_tensor", 1)
    yield from _boolean_options(job, "parallelism.sequence", "parallelism.async_tensor")
    if parallelism.context > 1:
        key = "parallelism.context_method"
        yield _format_key_option(key, job.library_value(key, MEGATRON_CP_METHODS))
    if parallelism.order == "tensor-pipeline-data":
        yield _format_key_option("parallelism.order")


def _pipeline_options(job: ExportJob) -> Iterator[str]:
    parallelism = job.plan.parallelism
    num_mtp_layers = job.plan.model.mtp_layers or 0
    # The plan counts MTP layers among the last stage's layers, and Megatron-LM counts them apart.
    *earlier_stages, last_stage = job.layers_per_stage
    decoder_layers = (*earlier_stages, last_stage - num_mtp_layers)
    if last_stage < num_mtp_layers:
        job.reject("model.mtp_layers", "put all MTP layers on the last stage")
    elif len(set(decoder_layers)) > 1:
        # Uneven stages need a layout string, which also implies the number of virtual stages.
        layout = format_pipeline_layout(decoder_layers, num_mtp_layers)
        yield _format_key_option("parallelism.stages", layout)
    elif parallelism.virtual_stages > 1:
        yield _format_key_option("parallelism.virtual_stages", parallelism.virtual_stages)
    # Only the interleaved schedule overlaps its sends, and it does so unless this flag is given.
    if parallelism.virtual_stages > 1 and parallelism.overlap_sends is False:
        yield _format_key_option("parallelism.overlap_sends")
    yield from _boolean_options(job, "parallelism.overlap_passes")


def _moe_dispatch_options(job: ExportJob) -> Iterator[str]:
    parallelism = job.plan.parallelism
    shape = job.model.shape
    if shape is None or shape.experts is None:
        return

    # DeepEP and HybridEP are backends of the dispatcher that Megatron-LM calls "flex".
    dispatcher = job.plan.moe_dispatcher
    if dispatcher in DEEPEP_DISPATCHERS and parallelism.expert > 1:
        yield _format_key_option("training.moe_dispatcher", "flex")
        # The backend's option is listed under the plan key that needs it: hierarchical dispatch.
        backend_option = MEGATRON_OPTIONS["parallelism.expert_neighbours"]
        yield format_option(backend_option, dispatcher)
        yield format_option("moe-router-dtype", "fp32")  # DeepEP sends fp32 probabilities
    else:
        kind = "allgather" if dispatcher == "allgather" else "alltoall"
        yield _format_key_option("training.moe_dispatcher", kind)

    # Node-limited routing is a top-k over groups of experts. A limit in the plan makes each node
    # of the EP group one such group, and replaces the model's own limit.
    num_groups = count_router_groups(shape.experts)
    limit = shape.experts.node_limit
    if parallelism.expert_nodes is not None:
        num_groups = parallelism.expert // parallelism.expert_neighbours
        limit = parallelism.expert_nodes
    if 0 < limit < num_groups:
        yield format_option("moe-router-num-groups", num_groups)
        yield format_option("moe-router-group-topk", limit)
    if apply_forced_balance(job):
        yield _format_key_option("parallelism.expert_imbalance=1")


def _data_parallel_options(job: ExportJob) -> Iterator[str]:
    parallelism = job.plan.parallelism
    # ZeRO-1 is the distributed optimizer. Higher stages add Megatron-FSDP on top of it, which
    # requires its own checkpoint format.
    if parallelism.zero:
        yield _format_key_option("parallelism.zero=1")
    if parallelism.zero > 1:
        yield _format_key_option("fsdp")
        yield _format_key_option(
            "parallelism.zero", MEGATRON_SHARDING_BY_ZERO_STAGE[parallelism.zero][0]
        )
        yield format_option("ckpt-format", "fsdp_dtensor")
    if parallelism.zero and parallelism.shard < parallelism.num_replicas:
        # The option takes the number of shard groups, not their size.
        yield _format_key_option("parallelism.shard", parallelism.num_replicas // parallelism.shard)
    yield from _boolean_options(job, "parallelism.overlap_gather", "synchronization.overlap")
    if job.plan.synchronization.overlap:
        yield _format_key_option("synchronization.bucket", job.bucket_elements)


def list_recompute_options(job: ExportJob) -> Iterator[str]:
    """Yield Megatron-LM's options for activation checkpointing."""
    parallelism = job.plan.parallelism
    num_checkpointed_blocks = checkpointed_blocks_per_stage(parallelism)
    if parallelism.recompute == "selective":
        yield _format_key_option("parallelism.recompute", "selective")
        if parallelism.recompute_modules:
            yield _format_key_option(
                "parallelism.recompute_modules", *parallelism.recompute_modules
            )
    elif num_checkpointed_blocks or parallelism.recompute == "full":
        # The method "block" checkpoints the first N layers of each stage. "uniform" checkpoints
        # all layers, in chunks of N.
        yield _format_key_option("parallelism.recompute", "full")
        yield _format_key_option(
            "recompute_method", "block" if num_checkpointed_blocks else "uniform"
        )
        yield _format_key_option("recomputed_layers", num_checkpointed_blocks or 1)
        if parallelism.tensor > 1:  # the saved inputs are sharded over the TP group
            yield from _boolean_options(job, "parallelism.distribute_saved_activations")


def _training_options(job: ExportJob) -> Iterator[str]:
    for key in ("batch.global", "batch.micro"):
        yield _format_key_option(key, job.get_value(key))
    yield _format_key_option("run.steps", job.train_steps)
    yield from _optimizer_options(job)
    yield format_option("lr", 0.0001)  # a placeholder, as the header says
    yield format_option("eval-iters", 0)
    yield format_option("eval-interval", job.train_steps)
    # By default a short run logs only one interval, which includes the start-up.
    yield format_option("log-interval", _LOG_INTERVAL)


def _optimizer_options(job: ExportJob) -> Iterator[str]:
    training = job.plan.training
    zero_stage = job.plan.parallelism.zero
    # Plain SGD is exported as the momentum optimizer with a momentum of 0.
    optimizer_names = {**MEGATRON_OPTIMIZERS, "sgd": MEGATRON_OPTIMIZERS["momentum"]}
    optimizer_names["adam-bf16"] = MEGATRON_OPTIMIZERS["adam"]
    yield _format_key_option(
        "training.optimizer", job.library_value("training.optimizer", optimizer_names)
    )
    if training.optimizer == "sgd":
        yield format_option("sgd-momentum", 0)
    if training.optimizer == "muon" and zero_stage > 1:
        job.reject("training.optimizer", "Megatron-FSDP has no Muon: use zero = 1")

    # CPU offload and bf16 moments are both features of the precision-aware optimizer, which in
    # turn needs Adam and the distributed optimizer.
    if training.offload:
        if not zero_stage or training.optimizer != "adam":
            job.reject("training.offload", "it needs Adam and parallelism.zero >= 1")
        yield _format_key_option("training.offload")
        if training.offload_fraction < 1:
            yield _format_key_option("training.offload_fraction", training.offload_fraction)
    if training.optimizer == "adam-bf16":
        if not zero_stage:
            job.reject("training.optimizer", "it needs parallelism.zero >= 1")
        yield from (format_option(name, "bf16") for name in MEGATRON_MOMENT_OPTIONS)
    elif training.precision_aware_optimizer and not (zero_stage and training.optimizer == "adam"):
        job.reject("training.precision_aware_optimizer", "it needs Adam and parallelism.zero >= 1")
    if training.offload or training.precision_aware_optimizer or training.optimizer == "adam-bf16":
        yield _format_key_option("training.precision_aware_optimizer")


def _precision_options(job: ExportJob) -> Iterator[str]:
    training = job.plan.training
    job.require("training.precision", "bf16", "fp16", *LOW_PRECISION_FORMATS, "fp32")
    # FP8 and FP4 apply only to GEMMs, so such a job also needs a 16-bit dtype for all else.
    compute_dtype = high_precision_dtype(training.precision)
    if compute_dtype not in {"bf16", "fp16", "fp32"}:  # already rejected
        return
    job.require("training.gradient_precision", *dict.fromkeys((compute_dtype, "fp32")))
    if compute_dtype != "fp32":
        yield format_option(compute_dtype)

    if recipes := MEGATRON_FP8_RECIPES.get(training.precision):
        yield from _fp8_options(job, recipes[0])
    elif training.precision == "nvfp4":
        yield _format_key_option("fp4_format", "e2m1")
        yield format_option("fp4-recipe", "nvfp4")

    # By default, a bf16 job reduces its gradients in fp32, and an fp16 job in fp16.
    if training.gradient_precision == "bf16":
        yield _format_key_option("training.gradient_precision=bf16")
    elif training.gradient_precision != compute_dtype:
        yield _format_key_option("training.gradient_precision=fp32")
        if job.plan.parallelism.zero > 1:  # Megatron-Core 0.21 rejects one without the other
            yield format_option("megatron-fsdp-main-grads-dtype", "fp32")


def _fp8_options(job: ExportJob, recipe: str) -> Iterator[str]:
    """Yield the options of an FP8 job. `recipe` applies unless it has delayed scaling."""
    training = job.plan.training
    is_delayed = training.amax_reduction_group != "none"
    # Block scales keep gradients within the range of E4M3.
    yield _format_key_option("fp8_format", "hybrid" if training.precision == "fp8" else "e4m3")
    yield _format_key_option("fp8_recipe", "delayed" if is_delayed else recipe)
    if stores_fp8_params(job.plan.source):
        if training.offload and not is_delayed:
            job.reject("training.fp8_param_gather", "with offload, it needs delayed scaling")
        yield _format_key_option("training.fp8_param_gather")
        if training.precision == "mxfp8":
            yield format_option("reuse-grad-buf-for-mxfp8-param-ag")


def _kernel_options(job: ExportJob) -> Iterator[str]:
    training = job.plan.training
    if job.model.attention == "causal":
        # Transformer Engine ignores this mask, which has sequence_length ** 2 elements.
        yield format_option("no-create-attention-mask-in-dataloader")
    if not training.fused_accumulation:
        yield _format_key_option("training.fused_accumulation")
    # The option names a backend of Transformer Engine, not a version of FlashAttention.
    # `_attention_options` selects the backend for materialized scores.
    if training.attention_kernel and not materializes_attention_scores(job.model):
        job.require_attention_kernel("flash-2")
        is_fused = training.attention_kernel in {"cudnn", "aiter"}
        yield _format_key_option("training.attention_kernel", "fused" if is_fused else "flash")
    if training.cuda_graph:
        yield _format_key_option("training.cuda_graph", "full_iteration")
        yield format_option("no-check-for-nan-in-loss-and-grad")  # reads back to the host
    elif modules := training.cuda_graph_modules:
        yield from _module_graph_options(job, modules)
    if job.plan.model.fused_loss:
        yield format_option("cross-entropy-loss-fusion")
        job.add_note(
            "The plan assumes Transformer Engine's fused loss, which Megatron-LM 0.20",
            "rejects. Set model.fused_loss = false to predict this script's memory.",
        )


def _module_graph_options(job: ExportJob, modules: tuple[str, ...]) -> Iterator[str]:
    key = "training.cuda_graph_modules"
    shape = job.model.shape
    experts = shape.experts if shape else None
    # Megatron-LM rejects modules that the model lacks, and parts of a module that has a graph.
    omitted = set()
    if experts is None:
        omitted |= {"moe", "router", "preprocess"}
    else:
        if not experts.dense_layers:
            omitted.add("mlp")
        if "moe" in modules:
            omitted |= {"router", "preprocess"}
    modules = tuple(module for module in modules if module not in omitted)

    if "moe" in modules and job.plan.model.capacity_factor is None:
        job.reject(key, 'remove "moe", or set model.capacity_factor: a graph needs static shapes')
    if "preprocess" in modules and "router" not in modules:
        job.reject(key, 'add "router", with which "preprocess" is captured')
    if modules:
        yield _format_key_option("training.cuda_graph", "transformer_engine")
        yield _format_key_option(key, *(MEGATRON_GRAPH_MODULES[module][0] for module in modules))
        yield format_option("te-rng-tracker")  # a graph can capture this tracker's RNG state
