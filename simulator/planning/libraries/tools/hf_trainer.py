"""A user's own script around Hugging Face's Trainer, whose flags are `TrainingArguments`.

Source: transformers 5.27, `training_args.py`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.computed_defaults import SectionValues
from rehearsal.simulator.planning.libraries.families.huggingface import (
    ADAM_8_BIT,
    SYNC_EACH_BATCH_FLAG,
    TRAINER_MEMORY_OPTIONS,
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_CP_METHODS
from rehearsal.simulator.planning.libraries.tool_record import Backend, Tool
from rehearsal.simulator.planning.libraries.trainer_backends import (
    ACCELERATE_FILE,
    ACCELERATE_SPELLINGS,
    DEEPSPEED_SPELLINGS,
    TRAINER_DEEPSPEED_SUPPORT,
    TRAINER_FSDP_SUPPORT,
    list_trainer_backends,
    spell_micro_batch,
)


def _default_fsdp1_adapters(values: SectionValues) -> str | None:
    """Return `autocast` under FSDP1, where PEFT casts inputs to its still sharded fp32 weights."""
    is_fsdp1 = values["parallelism"]["fsdp_version"] == 1
    return "autocast" if is_fsdp1 and values["model"]["lora_rank"] else None


TRAINER_FLAGS = {
    "batch.micro": spell_micro_batch(TRAINER_OPTIONS),
    **TRAINER_OPTIONS.spell("batch.evaluation"),
    **{
        key: TRAINER_MEMORY_OPTIONS[key]
        for key in ("parallelism.recompute", "model.kernels", "training.precision")
    },
}
DDP = Backend(memory_options=ADAM_8_BIT)
FSDP = Backend(
    defaults={"model.adapter_precision": _default_fsdp1_adapters},
    support=TRAINER_FSDP_SUPPORT,
    rl_defaults={"parallelism.reduce_each": False},
    memory_options={
        **ACCELERATE_SPELLINGS,
        **ACCELERATE_FILE.spell("parallelism.tensor", "parallelism.context"),
        "parallelism.context_method": {
            method: ACCELERATE_FILE.format("parallelism.context_method", name)
            for method, (name,) in TORCH_CP_METHODS.items()
        },
        "parallelism.reduce_each": lambda _: SYNC_EACH_BATCH_FLAG,
    },
)
DEEPSPEED = Backend(
    support=TRAINER_DEEPSPEED_SUPPORT,
    memory_options={
        **DEEPSPEED_SPELLINGS,
        "training.library": "--deepspeed CONFIG",
        "parallelism.context": ACCELERATE_FILE.format("ulysses_size"),
    },
)
# The script builds the model and the samples, under flags of its own or none.
_SCRIPT = Backend(
    memory_options={
        **TRAINER_FLAGS,
        "model.attention": 'from_pretrained(attn_implementation="sdpa") in the script',
        "model.lora_rank": 'LoraConfig(r={value}, target_modules="all-linear") in the script',
        "model.quantization": "BitsAndBytesConfig(load_in_4bit=True) in the script",
        "model.sequence_length": "a maximum length of {value} in the script",
    }
)
HF_TRAINER = Tool(
    name="hf-trainer",
    version="5.27",
    backends=list_trainer_backends(_SCRIPT, ddp=DDP, fsdp=FSDP, deepspeed=DEEPSPEED),
    runs_own_script=True,
    evaluates_with_liger_loss=True,
)
TOOLS = (HF_TRAINER,)
