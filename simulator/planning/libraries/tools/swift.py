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
    RlTraits,
    Tool,
    list_grpo_trainer_backends,
)
from rehearsal.simulator.planning.libraries.tools.trl import TRL_OPTIONS

_OPTIONS = OptionNames(
    "--{name} {value}",
    {
        **TRL_OPTIONS.names,
        "model.name": ("model", "model_id_or_path"),
        "batch.padding=none": "padding_free",
        "training.attention_kernel": "attn_impl",
        "rollout.cuda_graph=false": "vllm_enforce_eager",
        "rollout.max_sequences": "vllm_max_num_seqs",
        "rollout.quantization": "vllm_quantization",
        "rollout.sleep": "sleep_level",
        "rollout.offload=weights": "offload_model",
        "rollout.offload=optimizer": "offload_optimizer",
        "method": ("train_type", "tuner_type", "sft_type"),
        "asynchronous": "async_generate",
        "dynamic_sampling": "dynamic_sample",
        "engine_dp_size": "vllm_data_parallel_size",
        "engine_pp_size": "vllm_pipeline_parallel_size",
        "engine_has_ep": "vllm_enable_expert_parallel",
        "prompt_limit": "max_length",
        "turns": "max_turns",
    },
)
_GRPO_DEFAULTS = {
    "rollout.samples_per_prompt": 8,
    "rollout.max_response_length": 512,
    "rollout.tensor": 1,
    "rollout.memory_fraction": 0.9,
    "kl_coefficient": 0.04,
}
MEGATRON_DEFAULTS = {
    "micro_batch_size": 1,
    "global_batch_size": 16,
    "recompute_granularity": "selective",
    "use_distributed_optimizer": True,
    "expert_tensor_parallel_size": 1,
    "moe_grouped_gemm": True,
    "moe_token_dispatcher_type": "alltoall",
    "padding_free": True,
}
"""The defaults of the `megatron` launcher, whose other options are Megatron-LM's."""
_BACKEND = Backend(
    rl_defaults=RESIDENT_DEFAULTS,
    rl_memory_options={
        "model.adapter_rank": "--tuner_type lora --lora_rank {value}",
        "model.quantization": None,
        "training.offload_activations": None,
        **_OPTIONS.spell(
            "rollout.tensor", "rollout.memory_fraction", "rollout.max_response_length"
        ),
        "rollout.sleep": _OPTIONS.format("rollout.sleep", 1),
        "rollout.offload": {
            "weights": _OPTIONS.format("rollout.offload=weights", "true"),
            "optimizer": _OPTIONS.format("rollout.offload=optimizer", "true"),
        },
    },
)
SWIFT = Tool(
    name="ms-swift",
    version="3602360a",
    rl=RlTraits(serializes_batch=False),
    backends={**list_grpo_trainer_backends(_BACKEND), "megatron-lm": _BACKEND},
    option_names=_OPTIONS,
    option_defaults={_OPTIONS[key]: value for key, value in _GRPO_DEFAULTS.items()},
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
