"""The defaults of each fine-tuning tool, for settings that a job leaves out.

Source: transformers `training_args.py`; TRL `trainer/model_config.py`; Axolotl
`utils/schemas/`; LLaMA-Factory `hparams/`; ms-swift `arguments/`; torchtune `recipes/`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple


class FinetuningTool(NamedTuple):
    """The defaults of a fine-tuning tool; None means that the user's script decides.

    Fields:
        has_checkpointing: Whether activation checkpointing is on by default.
        has_double_quantization: The default for 4-bit weights.
        loads_16_bit: Whether full fine-tuning keeps no fp32 weights under DDP.
    """

    name: str
    micro_batch_size: int = 8
    has_checkpointing: bool | None = None
    has_lora: bool = False
    lora_rank: int | None = None
    lora_targets: str | None = None
    has_double_quantization: bool = False
    loads_16_bit: bool | None = None


TRAINER = FinetuningTool("Trainer")
AXOLOTL = FinetuningTool(
    "Axolotl",
    micro_batch_size=1,
    has_checkpointing=False,
    has_double_quantization=True,
    loads_16_bit=True,
)
LLAMA_FACTORY = FinetuningTool(
    "LLaMA-Factory",
    has_checkpointing=True,
    has_lora=True,
    lora_rank=8,
    lora_targets="all",
    has_double_quantization=True,
    loads_16_bit=False,
)
SWIFT = LLAMA_FACTORY._replace(name="ms-swift", micro_batch_size=1, loads_16_bit=True)
TORCHTUNE = AXOLOTL._replace(name="torchtune", lora_rank=8)


def detect_tool(setting_names: Collection[str], launchers: Collection[str]) -> FinetuningTool:
    """Identify the tool from the names of a job's settings and launchers."""
    if "model._component_" in setting_names:
        return TORCHTUNE
    if "swift" in launchers or "train_type" in setting_names or "tuner_type" in setting_names:
        return SWIFT
    if "llamafactory-cli" in launchers or "finetuning_type" in setting_names:
        return LLAMA_FACTORY
    if "stage" in setting_names and "template" in setting_names:
        return LLAMA_FACTORY
    is_axolotl = (
        "sequence_len" in setting_names or "datasets" in setting_names or "adapter" in setting_names
    )
    return AXOLOTL if "base_model" in setting_names and is_axolotl else TRAINER
