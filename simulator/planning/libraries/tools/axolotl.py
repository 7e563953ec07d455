"""Axolotl.

Source: Axolotl, `utils/schemas/`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import (
    TRAINER_BACKENDS,
    FinetuningDefaults,
    Tool,
)

AXOLOTL = Tool(
    name="axolotl",
    backends=TRAINER_BACKENDS,
    option_names=OptionNames(
        "{name}: {value}",
        {
            "model.name": "base_model",
            "model.sequence_length": "sequence_len",
            "batch.micro": "micro_batch_size",
            "batch.padding=packed": "sample_packing",
            "batch.padding=none": "batch_flattening",
            "method": "adapter",
        },
    ),
    finetuning=FinetuningDefaults(
        owner="Axolotl",
        is_config_driven=True,
        has_fixed_option_names=True,
        micro_batch_size=1,
        local_batch_option="batch_size",
        has_checkpointing=False,
        enables_bf16=True,
        loads_16_bit=True,
        has_double_quantization=True,
        fsdp_options_enable_fsdp=True,
    ),
)
TOOLS = (AXOLOTL,)
