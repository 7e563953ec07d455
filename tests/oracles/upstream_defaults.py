"""The default of each option in the libraries' own source, independent of Rehearsal's records.

A table covers the options that change time or memory. It omits the sizes of the model, the batch
and the layout, which describe the job. An option has the last part of its dotted name.
"""

from typing import NamedTuple


class Default(NamedTuple):
    """An option's default, or a function of all options, and the plan keys that may change it."""

    value: object
    keys: tuple[str, ...] = ()


_ZERO = ("parallelism.zero",)
_PRECISION = ("training.precision",)
_WEIGHTS = ("training.master_weights",)

# torchtitan 0.2.2, config/job_config.py; 0.4.0, config/parallelism.py and config/configs.py.
_TORCHTITAN = {
    "dtype": Default("float32", _WEIGHTS),
    "mixed_precision_param": Default("bfloat16", _PRECISION),
    "mixed_precision_reduce": Default("float32"),
    "enable_cpu_offload": Default(False),
    "fsdp_reshard_after_forward": Default("default", _ZERO),
    "pipeline_parallel_schedule": Default("1F1B", ("parallelism.schedule",)),
}
_TORCHTITAN_0_2 = _TORCHTITAN | {
    "enable_async_tensor_parallel": Default(False),
    "context_parallel_load_balancer": Default("headtail"),
    "context_parallel_rotate_method": Default("allgather"),
    "expert_tensor_parallel_degree": Default(1),
    "expert_parallel_comm_backend": Default("standard"),
    "moe_force_load_balance": Default(False),
    "mode": Default("selective"),
    "early_stop": Default(False),
    # Every job starts from a TOML file. This is models/llama3/train_configs/llama3_8b.toml.
    "selective_ac_option": Default("op"),
}
_TORCHTITAN_0_4 = _TORCHTITAN | {
    "fsdp_defer_gradient_reduction": Default(False, _ZERO),
    # It is always on, but has no effect without TP.
    "enable_sequence_parallel": Default(lambda options: options["tensor_parallel_degree"] > 1),
    "balance_context": Default(False),  # `context_parallel_load_balancer` is None
    "disable_cuda_graphs": Default(False),
}

# megatron-core 0.21.0: training/arguments.py, and the config classes of core/.
_MEGATRON = {
    "use-distributed-optimizer": Default(False, _ZERO),
    "overlap-grad-reduce": Default(False),
    "overlap-param-gather": Default(False),
    "ddp-bucket-size": Default(None),
    "grad-reduce-in-bf16": Default(False),
    "accumulate-allreduce-grads-in-fp32": Default(lambda options: "bf16" in options),
    "no-gradient-accumulation-fusion": Default(False),
    "no-overlap-p2p-communication": Default(False),
    "sequence-parallel": Default(False, ("parallelism.sequence",)),
    "tp-comm-overlap": Default(False),
    "cp-comm-type": Default("p2p"),
    "cross-entropy-loss-fusion": Default(False),
    "recompute-granularity": Default(None),
    "moe-token-dispatcher-type": Default("alltoall"),
    "moe-grouped-gemm": Default(True),
    "moe-permute-fusion": Default(False),
    "moe-router-fusion": Default(False),
    "moe-shared-expert-overlap": Default(False),
}


def _deepspeed_model_dtype(options):
    return next((dtype for dtype in ("fp16", "bf16") if dtype in options), "fp32")


# DeepSpeed 0.19.6 (edaa7221): runtime/zero/config.py and runtime/engine.py.
_DEEPSPEED = {
    "stage": Default(0, _ZERO),
    "overlap_comm": Default(lambda options: options["stage"] == 3),
    "reduce_bucket_size": Default(500_000_000),
    "reduce_scatter": Default(True),
    "contiguous_gradients": Default(True),
    "stage3_prefetch_bucket_size": Default(50_000_000),
    "zero_hpz_partition_size": Default(1, ("parallelism.shard",)),
    "grad_accum_dtype": Default(_deepspeed_model_dtype),
    "communication_data_type": Default(_deepspeed_model_dtype),
}

# accelerate 1.16.0, utils/dataclasses.py; transformers 5.27.1, training_args.py; torch 2.13,
# nn/parallel/distributed.py and distributed/fsdp/_fully_shard/_fsdp_api.py.
_ACCELERATE = {
    "fsdp_version": Default(2, _ZERO),  # the Trainer's
    "fsdp_reshard_after_forward": Default(True, _ZERO),
    "fsdp_activation_checkpointing": Default(False),
    "fsdp_offload_params": Default(False),
    "parallelism_config_cp_comm_strategy": Default("allgather"),
    "ddp_bucket_cap_mb": Default(25),
    "optim": Default("adamw_torch_fused"),
    "gradient_checkpointing": Default(False),
    "torch_compile": Default(False),
    "use_liger_kernel": Default(False),
}
_TRANSFORMERS = _DEEPSPEED | {
    "fsdp_version": Default(2, _ZERO),
    "reshard_after_forward": Default(True, _ZERO),
    "cpu_offload": Default(False),
    "reduce_dtype": Default(lambda options: options["param_dtype"]),
    "cp_comm_strategy": Default("allgather"),
    "bucket_cap_mb": Default(25),
}

# verl 0.9.1: trainer/config/engine/, trainer/config/model/hf_model.yaml,
# utils/megatron_utils.py and workers/engine/fsdp/transformer_impl.py.
_VERL = {
    "strategy": Default("fsdp"),
    "model_dtype": Default("fp32", _WEIGHTS),
    "reduce_dtype": Default("fp32"),
    "reshard_after_forward": Default(True),
    "fsdp_size": Default(-1, ("parallelism.shard",)),
    "use_no_sync_for_gradient_accumulation": Default(False),
    "enable_gradient_checkpointing": Default(True),
    "use_fused_kernels": Default(False),
    "optimizer_offload": Default(False),
    # workers/config/engine.py turns it off without TP.
    "sequence_parallel": Default(lambda options: options["tensor_model_parallel_size"] > 1),
    "use_distributed_optimizer": Default(True, _ZERO),
    "expert_tensor_parallel_size": Default(None),
    "recompute_granularity": Default(None),
    "grad_reduce_in_fp32": Default(True),
    "overlap_grad_reduce": Default(False),
}

DEFAULTS_BY_FORMAT = {
    "torchtitan": _TORCHTITAN_0_2,
    "torchtitan-0.4": _TORCHTITAN_0_4,
    "megatron-lm": _MEGATRON,
    "deepspeed": _DEEPSPEED,
    "accelerate": _ACCELERATE,
    "transformers": _TRANSFORMERS,
    "verl": _VERL,
}
