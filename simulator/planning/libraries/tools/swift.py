"""ModelScope's ms-swift, with its `swift` and `megatron` launchers.

Source: modelscope/ms-swift @3602360a, `swift/arguments/` and
`swift/megatron/arguments/megatron_args.py`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import (
    TRAINER_BACKENDS,
    Backend,
    FinetuningDefaults,
    Tool,
)

SWIFT = Tool(
    name="ms-swift",
    version="3602360a",
    backends={**TRAINER_BACKENDS, "megatron-lm": Backend()},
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
