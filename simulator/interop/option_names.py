"""Each training library's names for plan keys and values, shared by import and export.

Where a key has several names, export writes the first and import accepts all.

Source: the library versions whose supported layouts were checked, and older releases for the names
that follow the first.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

_Value = TypeVar("_Value")

NCCL_DISABLE_VARIABLES: Mapping[str, tuple[str, str]] = {
    "cluster.peer_to_peer": ("NCCL_P2P_DISABLE", "1"),
    "cluster.switch_sums": ("NCCL_NVLS_ENABLE", "0"),
}
"""The environment variable and value that correspond to setting a key to false."""

MEGATRON_OPTIONS: Mapping[str, tuple[str, ...]] = {
    "model.layers": ("num-layers",),
    "model.hidden": ("hidden-size",),
    "model.feed_forward": ("ffn-hidden-size",),
    "model.heads": ("num-attention-heads",),
    "model.kv_heads": ("num-query-groups",),
    "model.head_width": ("kv-channels",),
    "model.sequence_length": ("seq-length", "encoder-seq-length"),
    "model.vocabulary": ("vocab-size",),
    "model.query_rank": ("q-lora-rank",),
    "model.kv_rank": ("kv-lora-rank",),
    "model.plain_width": ("qk-head-dim",),
    "model.rotary_width": ("qk-pos-emb-head-dim",),
    "model.value_width": ("v-head-dim",),
    "model.experts": ("num-experts",),
    "model.top_k": ("moe-router-topk", "topk"),
    "model.expert_feed_forward": ("moe-ffn-hidden-size",),
    "model.shared_experts": ("moe-shared-expert-intermediate-size",),
    "model.dense_layers": ("moe-layer-freq", "expert-interval"),
    "model.capacity_factor": ("moe-expert-capacity-factor",),
    "model.mtp_layers": ("mtp-num-layers",),
    "batch.global": ("global-batch-size", "train-batch-size"),
    "batch.micro": ("micro-batch-size", "batch-size"),
    "parallelism.tensor": ("tensor-model-parallel-size", "model-parallel-size"),
    "parallelism.pipeline": ("pipeline-model-parallel-size",),
    "parallelism.context": ("context-parallel-size",),
    "parallelism.expert": ("expert-model-parallel-size", "moe-expert-parallel-size"),
    "parallelism.expert_tensor": ("expert-tensor-parallel-size",),
    "parallelism.expert_neighbours": ("moe-flex-dispatcher-backend", "moe-enable-deepep"),
    "parallelism.sequence": ("sequence-parallel",),
    "parallelism.async_tensor": ("tp-comm-overlap",),
    "parallelism.context_method": ("cp-comm-type",),
    "parallelism.order": ("use-tp-pp-dp-mapping",),
    "parallelism.virtual_stages": ("num-virtual-stages-per-pipeline-rank",),
    "parallelism.stages": ("pipeline-model-parallel-layout",),
    "parallelism.overlap_sends": ("no-overlap-p2p-communication",),
    "parallelism.overlap_passes": ("overlap-moe-expert-parallel-comm",),
    "parallelism.zero": ("data-parallel-sharding-strategy",),
    "parallelism.shard": ("num-distributed-optimizer-instances",),
    "parallelism.overlap_gather": ("overlap-param-gather",),
    "parallelism.recompute": ("recompute-granularity", "activations-checkpoint-granularity"),
    "parallelism.recompute_modules": ("recompute-modules",),
    "parallelism.recompute_divided": (
        "distribute-saved-activations",
        "distribute-checkpointed-activations",
    ),
    "training.optimizer": ("optimizer",),
    "training.offload": ("optimizer-cpu-offload", "cpu-optimizer"),
    "training.cuda_graph": ("cuda-graph-impl", "enable-cuda-graph"),
    "training.fused_accumulation": ("no-gradient-accumulation-fusion",),
    "synchronization.overlap": ("overlap-grad-reduce",),
    "synchronization.bucket": ("ddp-bucket-size",),
    "run.steps": ("train-iters",),
}
"""Megatron-LM's options, without the leading dashes."""
MEGATRON_SHARDING_BY_ZERO_STAGE: Mapping[int, tuple[str, ...]] = {
    0: ("no_shard",),
    1: ("optim",),
    2: ("optim_grads",),
    3: ("optim_grads_params",),
}
MEGATRON_CP_METHODS: Mapping[str, tuple[str, ...]] = {
    "ring": ("p2p",),
    "all-gather": ("all_gather", "allgather"),
    "ulysses": ("a2a",),
}
MEGATRON_FP8_RECIPES: Mapping[str, tuple[str, ...]] = {
    "fp8": ("tensorwise", "delayed"),
    "fp8-block": ("blockwise",),
    "mxfp8": ("mxfp8",),
}
MEGATRON_OPTIMIZERS: Mapping[str, tuple[str, ...]] = {
    "adam": ("adam", "adamw", "fusedadam", "lamb"),
    "momentum": ("sgd", "momentum"),
    "muon": ("muon", "dist_muon"),
}
MEGATRON_MOMENT_OPTIONS = ("exp-avg-dtype", "exp-avg-sq-dtype")
"""The dtypes of Adam's moments under `--use-precision-aware-optimizer`."""

TORCHTITAN_OPTIONS: Mapping[str, str] = {
    "model.sequence_length": "training.seq_len",
    "batch.global": "training.global_batch_size",
    "batch.micro": "parallelism.pipeline_parallel_microbatch_size",
    "parallelism.tensor": "parallelism.tensor_parallel_degree",
    "parallelism.pipeline": "parallelism.pipeline_parallel_degree",
    "parallelism.context": "parallelism.context_parallel_degree",
    "parallelism.expert": "parallelism.expert_parallel_degree",
    "parallelism.expert_tensor": "parallelism.expert_tensor_parallel_degree",
    "parallelism.data": "parallelism.data_parallel_replicate_degree",
    "parallelism.shard": "parallelism.data_parallel_shard_degree",
    "parallelism.reshard": "parallelism.fsdp_reshard_after_forward",
    "parallelism.async_tensor": "parallelism.enable_async_tensor_parallel",
    "parallelism.context_method": "parallelism.context_parallel_rotate_method",
    "parallelism.schedule": "parallelism.pipeline_parallel_schedule",
    "parallelism.recompute": "activation_checkpoint.mode",
    "parallelism.layers": "activation_checkpoint.selective_ac_option",
    "training.precision": "training.mixed_precision_param",
    "training.offload": "training.enable_cpu_offload",
    "run.steps": "training.steps",
}
TORCHTITAN_SCHEDULES: Mapping[str, tuple[str, ...]] = {
    "1f1b": ("1F1B",),
    "gpipe": ("GPipe",),
    "interleaved": ("Interleaved1F1B", "FlexibleInterleaved1F1B"),
    "zb-v": ("ZBVZeroBubble",),
    "dualpipe-v": ("DualPipeV",),
}
TORCH_CP_METHODS: Mapping[str, tuple[str, ...]] = {
    "ring": ("alltoall",),
    "all-gather": ("allgather",),
}
"""Rotation methods of PyTorch's context parallelism, in torchtitan and accelerate."""

DEEPSPEED_OPTIONS: Mapping[str, str] = {
    "batch.global": "train_batch_size",
    "batch.micro": "train_micro_batch_size_per_gpu",
    "parallelism.zero": "zero_optimization.stage",
    "parallelism.tensor": "tensor_parallel.autotp_size",
    "parallelism.pipeline": "pipeline.stages",
    "parallelism.context": "sequence_parallel_size",
    "parallelism.expert": "expert_parallel.autoep_size",
    "parallelism.recompute": "pipeline.activation_checkpoint_interval",
    "parallelism.recompute_divided": "activation_checkpointing.partition_activations",
    "training.optimizer": "optimizer.type",
    "training.offload": "zero_optimization.offload_optimizer",
    "training.gradient_precision": "data_types.grad_accum_dtype",
    "synchronization.overlap": "zero_optimization.overlap_comm",
    "synchronization.bucket": "zero_optimization.reduce_bucket_size",
}
DEEPSPEED_OPTIMIZERS: Mapping[str, tuple[str, ...]] = {
    "adam": ("AdamW", "Adam", "FusedAdam", "CPUAdam", "Lamb"),
    "momentum": ("SGD", "Momentum"),
    "adagrad": ("Adagrad", "DeepSpeedCPUAdagrad"),
    "muon": ("Muon",),
}
DEEPSPEED_COMMENT_KEY = "_comment"
"""JSON has no comments, and DeepSpeed ignores unknown top-level keys."""


def to_plan_value(names: Mapping[_Value, tuple[str, ...]], name: str) -> _Value | None:
    """Translate a library's name for a setting's value to the plan's; None if unknown.

    >>> to_plan_value(TORCHTITAN_SCHEDULES, "interleaved1f1b")
    'interleaved'
    """
    matches = (value for value in names if name.lower() in map(str.lower, names[value]))
    return next(matches, None)
