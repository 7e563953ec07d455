"""LLaMA-Factory.

Source: LLaMA-Factory, `hparams/`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import (
    TRAINER_BACKENDS,
    FinetuningDefaults,
    Tool,
)

LLAMA_FACTORY = Tool(
    name="llama-factory",
    backends=TRAINER_BACKENDS,
    option_names=OptionNames(
        "{name}: {value}",
        {
            "model.sequence_length": "cutoff_len",
            "model.adapter_matrices": "lora_target",
            "model.quantization": "quantization_bit",
            "batch.padding=packed": "neat_packing",
            "method": "finetuning_type",
        },
    ),
    finetuning=FinetuningDefaults(
        owner="LLaMA-Factory",
        is_config_driven=True,
        has_fixed_option_names=True,
        has_checkpointing=True,
        loads_16_bit=False,
        has_lora=True,
        lora_rank=8,
        lora_targets="all",
        has_double_quantization=True,
    ),
)
TOOLS = (LLAMA_FACTORY,)
