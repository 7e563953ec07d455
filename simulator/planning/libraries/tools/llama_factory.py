"""LLaMA-Factory.

Source: hiyouga/LLaMA-Factory @ff6d4d12, `hparams/`, `model/loader.py` and `examples/deepspeed/`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.libraries.families.huggingface import (
    spell_8_bit_adam,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    PlanSections,
)
from rehearsal.simulator.planning.libraries.memory_options import join_options
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import (
    Backend,
    FinetuningDefaults,
    Tool,
)
from rehearsal.simulator.planning.libraries.tools.hf_trainer import FSDP
from rehearsal.simulator.planning.libraries.trainer_backends import (
    ACCELERATE_SPELLINGS,
    DEEPSPEED_SPELLINGS,
    TRAINER_DEEPSPEED_SUPPORT,
    TRAINER_FSDP_SUPPORT,
    TRAINER_YAML,
    YAML_PRECISION,
    default_to_reentrant,
    list_trainer_backends,
    spell_micro_batch,
    spell_sync_each_batch,
)

_OPTIONS = OptionNames(
    "{name}: {value}",
    {
        "model.sequence_length": "cutoff_len",
        "model.lora_rank": "lora_rank",
        "model.lora_targets": "lora_target",
        "model.quantization": "quantization_bit",
        "model.kernels=liger": "enable_liger_kernel",
        "batch.padding=packed": "neat_packing",
        "parallelism.recompute=none": "disable_gradient_checkpointing",
        "training.attention_kernel": "flash_attn",
        "training.offload_activations": "use_unsloth_gc",
        "method": "finetuning_type",
    },
)
_key = _OPTIONS.format


def _spell_liger(plan: PlanSections) -> str | None:
    """Return None for the stages that keep their logits even with Liger."""
    return _key("model.kernels=liger", "true") if plan.training.objective == "supervised" else None


def _spell_deepspeed(plan: PlanSections) -> str:
    return f"deepspeed: examples/deepspeed/ds_z{max(plan.parallelism.zero, 2)}_config.json"


_COMMON = Backend(
    defaults={
        **default_to_reentrant(),
        # Its launcher sets the variable, but starts only jobs with several GPUs.
        "training.expandable_segments": lambda values: (
            values["cluster"]["nodes"] * values["cluster"]["gpus_per_node"] > 1 or None
        ),
    },
    memory_options={
        **_OPTIONS.spell("model.sequence_length", "training.offload_activations"),
        **TRAINER_YAML.spell("batch.evaluation"),
        "batch.micro": spell_micro_batch(TRAINER_YAML),
        "parallelism.recompute": {
            "full": _key("parallelism.recompute=none", "false"),
            "none": join_options(
                _key("parallelism.recompute=none", "true"),
                TRAINER_YAML.format("parallelism.recompute", "false"),
            ),
        },
        "model.attention": _key("training.attention_kernel", "fa2"),
        "model.kernels": _spell_liger,
        "model.lora_rank": join_options(_key("method", "lora"), _key("model.lora_rank")),
        "model.quantization": _key("model.quantization", 4),
        "training.precision": YAML_PRECISION,
    },
)
_DDP = Backend(memory_options=spell_8_bit_adam(TRAINER_YAML))
_FSDP = Backend(
    defaults={
        **FSDP.defaults,
        **default_to_reentrant(lambda values: values["parallelism"]["fsdp_version"] == 1),
    },
    support=replace(
        TRAINER_FSDP_SUPPORT,
        features=("shard", "reshard"),
        context_methods=("ulysses",),
        extensions=("context", "expert"),  # only its v1 trainer has them
    ),
    memory_options={**ACCELERATE_SPELLINGS, "parallelism.reduce_each": spell_sync_each_batch},
)
_DEEPSPEED = Backend(
    support=replace(TRAINER_DEEPSPEED_SUPPORT, features=("tensor", "shard")),
    memory_options={**DEEPSPEED_SPELLINGS, "training.library": _spell_deepspeed},
)
LLAMA_FACTORY = Tool(
    name="llama-factory",
    backends=list_trainer_backends(_COMMON, ddp=_DDP, fsdp=_FSDP, deepspeed=_DEEPSPEED),
    option_names=_OPTIONS,
    option_defaults={_OPTIONS["model.sequence_length"]: 2048},
    checkpoints_frozen_layers=False,
    host_loading="",  # under FSDP, `patch_config` passes no `device_map`
    finetuning=FinetuningDefaults(
        owner="LLaMA-Factory",
        is_config_driven=True,
        has_fixed_option_names=True,
        has_checkpointing=True,
        loads_16_bit=False,
        freezes_vision=True,
        tiles_images=False,
        has_lora=True,
        lora_rank=8,
        lora_targets="all",
        has_double_quantization=True,
    ),
)
TOOLS = (LLAMA_FACTORY,)
