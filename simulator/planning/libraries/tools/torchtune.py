"""torchtune, whose recipes use PyTorch's FSDP directly.

Source: torchtune 0.6, `recipes/` and `models/*/_model_builders.py`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.tool_record import Backend, FinetuningDefaults, Tool

TORCHTUNE = Tool(
    name="torchtune",
    version="0.6",
    backends={"fsdp": Backend()},
    finetuning=FinetuningDefaults(
        owner="torchtune",
        is_config_driven=True,
        has_fixed_option_names=True,
        trainer_names={
            "batch_size": "per_device_train_batch_size",
            "tokenizer.max_seq_len": "max_seq_len",
            "dataset.max_seq_len": "max_seq_len",
            "dataset.packed": "packing",
            "model.lora_rank": "lora_rank",
            "model.use_dora": "use_dora",
            "optimizer._component_": "optim",
            "enable_activation_checkpointing": "gradient_checkpointing",
            "enable_activation_offloading": "activation_offloading",
            "fsdp_cpu_offload": "fsdp_offload_params",
            "tensor_parallel_dim": "tensor_parallel_size",
            "context_parallel_dim": "context_parallel_size",
            "data_parallel_shard_dim": "dp_shard_size",
            "data_parallel_replicate_dim": "dp_replicate_size",
            "dtype": "mixed_precision",
            "compile.model": "compile",
        },
        micro_batch_size=1,
        has_checkpointing=False,
        defaults_to_fp32=True,
        loads_16_bit=True,
        has_master_weights=False,
        lora_rank=8,
        adapter_precision="base",
        has_double_quantization=True,
        has_quantization_methods=False,
        fsdp_library="fsdp",
        always_uses_fsdp=True,
        has_command_in_comments=True,
    ),
)
TOOLS = (TORCHTUNE,)
