"""The offline trainers of OpenRLHF.

Source: OpenRLHF/OpenRLHF @3c3be623, `cli/train_sft.py`, and its earlier flat option names.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.tool_record import Backend, FinetuningDefaults, Tool

OPENRLHF = Tool(
    name="openrlhf",
    version="3c3be623",
    backends={"deepspeed": Backend()},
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
