"""OpenRLHF.

Source: OpenRLHF/OpenRLHF @3c3be623, `cli/train_sft.py` and `train_ppo_ray.py`, and their earlier
flat option names.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.tool_record import (
    RESIDENT_DEFAULTS,
    Backend,
    FinetuningDefaults,
    Tool,
)

_MEMORY_OPTIONS = {
    "batch.micro": "--train.micro_batch_size {value}",
    "model.adapter_rank": "--ds.lora.rank {value}",
    "parallelism.zero": "--ds.zero_stage {value}",
    "training.offload": "--ds.adam_offload",
}
_DEEPSPEED = Backend(
    has_library_options=False,
    memory_options={
        **_MEMORY_OPTIONS,
        "model.kernels": "--ds.use_liger_kernel",
        "model.sequence_length": "--data.max_len {value}",
        "parallelism.recompute": {"full": "--model.gradient_checkpointing_enable"},
    },
    rl_defaults=RESIDENT_DEFAULTS,
    rl_memory_options={
        **_MEMORY_OPTIONS,
        "batch.max_tokens": lambda plan: (
            f"--train.max_tokens_per_gpu {(plan.batch.max_tokens or 0) // plan.parallelism.context}"
        ),
        "parallelism.recompute": {"full": "--actor.gradient_checkpointing_enable"},
        "rollout.tensor": "--vllm.tensor_parallel_size {value}",
        "rollout.memory_fraction": "--vllm.gpu_memory_utilization {value}",
        "rollout.max_response_length": "--rollout.max_new_tokens {value}",
        "rollout.sleep": "--vllm.enable_sleep",
        "rollout.offload": {"optimizer": "--ds.enable_sleep", "reference": "--ref.offload"},
    },
)
OPENRLHF = Tool(
    name="openrlhf",
    version="3c3be623",
    backends={"deepspeed": _DEEPSPEED},
    finetuning=FinetuningDefaults(
        has_fixed_option_names=True,
        trainer_names={
            "pretrain": "model_name_or_path",
            "train_batch_size": "global_batch_size",
            "train.batch_size": "global_batch_size",
            "train.micro_batch_size": "micro_train_batch_size",
            "gradient_checkpointing_enable": "gradient_checkpointing",
            "param_dtype": "mixed_precision",
            "ring_attn_size": "context_parallel_size",
            "ds_tensor_parallel_size": "tensor_parallel_size",
            "max_norm": "max_grad_norm",
            "l2": "weight_decay",
        },
        option_values={
            "micro_train_batch_size": 8,
            "global_batch_size": 128,
            "max_len": 2048,
            "zero_stage": 2,
            "gradient_checkpointing": False,
            "target_modules": "all-linear",
        },
    ),
)
TOOLS = (OPENRLHF,)
