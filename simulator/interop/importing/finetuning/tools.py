"""The defaults of each fine-tuning tool, for settings that a job leaves out.

Source: transformers `training_args.py`; TRL `trainer/model_config.py`; Axolotl
`utils/schemas/`; LLaMA-Factory `hparams/`; ms-swift `arguments/`; torchtune `recipes/`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple


class Tool(NamedTuple):
    """A fine-tuning tool. None means that the user's own script decides.

    Fields:
        micro: default micro-batch size [samples].
        has_checkpointing: whether activation checkpointing is on by default.
        has_lora: whether LoRA is the default.
        rank: default LoRA rank [1].
        targets: default LoRA targets.
        has_double_quantization: the default for 4-bit weights.
        loads_16_bit: whether full fine-tuning keeps no fp32 weights under DDP.
    """

    name: str
    micro: int = 8
    has_checkpointing: bool | None = None
    has_lora: bool = False
    rank: int | None = None
    targets: str | None = None
    has_double_quantization: bool = False
    loads_16_bit: bool | None = None


TRAINER = Tool("Trainer")
AXOLOTL = Tool(
    "Axolotl", micro=1, has_checkpointing=False, has_double_quantization=True, loads_16_bit=True
)
LLAMA_FACTORY = Tool(
    "LLaMA-Factory",
    has_checkpointing=True,
    has_lora=True,
    rank=8,
    targets="all",
    has_double_quantization=True,
    loads_16_bit=False,
)
SWIFT = LLAMA_FACTORY._replace(name="ms-swift", micro=1, loads_16_bit=True)
TORCHTUNE = AXOLOTL._replace(name="torchtune", rank=8)


def tool_of(names: Collection[str], launchers: Collection[str]) -> Tool:
    """The tool that has these settings and launchers."""
    if "model._component_" in names:
        return TORCHTUNE
    if "swift" in launchers or "train_type" in names or "tuner_type" in names:
        return SWIFT
    if "llamafactory-cli" in launchers or "finetuning_type" in names:
        return LLAMA_FACTORY
    if "stage" in names and "template" in names:
        return LLAMA_FACTORY
    is_axolotl = "sequence_len" in names or "datasets" in names or "adapter" in names
    return AXOLOTL if "base_model" in names and is_axolotl else TRAINER
