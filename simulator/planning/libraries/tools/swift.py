"""ModelScope's ms-swift, with its `swift` and `megatron` launchers.

Source: modelscope/ms-swift @3602360a, `swift/arguments/` and
`swift/megatron/arguments/megatron_args.py`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import (
    RESIDENT_DEFAULTS,
    Backend,
    FinetuningDefaults,
    Tool,
    list_grpo_trainer_backends,
)

_BACKEND = Backend(
    rl_defaults=RESIDENT_DEFAULTS,
    rl_memory_options={
        "model.adapter_rank": "--tuner_type lora --lora_rank {value}",
        "model.quantization": None,
        "training.offload_activations": None,
        "rollout.tensor": "--vllm_tensor_parallel_size {value}",
        "rollout.memory_fraction": "--vllm_gpu_memory_utilization {value}",
        "rollout.max_response_length": "--max_completion_length {value}",
        "rollout.sleep": "--sleep_level 1",
        "rollout.offload": {
            "weights": "--offload_model true",
            "optimizer": "--offload_optimizer true",
        },
    },
)
SWIFT = Tool(
    name="ms-swift",
    version="3602360a",
    backends={**list_grpo_trainer_backends(_BACKEND), "megatron-lm": _BACKEND},
    option_names=OptionNames(
        "--{name} {value}",
        {
            "model.name": ("model", "model_id_or_path"),
            "training.attention_kernel": "attn_impl",
            "method": ("train_type", "tuner_type", "sft_type"),
        },
    ),
    # Of the `megatron` launcher, whose other options are Megatron-LM's.
    option_defaults={
        "micro_batch_size": 1,
        "global_batch_size": 16,
        "recompute_granularity": "selective",
        "use_distributed_optimizer": True,
        "expert_tensor_parallel_size": 1,
        "moe_grouped_gemm": True,
        "moe_token_dispatcher_type": "alltoall",
        "padding_free": True,
    },
    finetuning=FinetuningDefaults(
        owner="ms-swift",
        is_config_driven=True,
        has_fixed_option_names=True,
        micro_batch_size=1,
        global_batch_size=16,
        has_checkpointing=True,
        likely_precision="bf16",
        loads_16_bit=True,
        has_lora=True,
        lora_rank=8,
        lora_targets="all",
        has_double_quantization=True,
        has_deepspeed_presets=True,
        device_map_launcher="swift",
    ),
)
TOOLS = (SWIFT,)
