"""TRL, whose scripts take the Trainer's options, and the options of its `GRPOTrainer`.

Source: huggingface/trl @f2cd5771, `trainer/grpo_config.py` and `grpo_trainer.py`; v0.18.0 to v1.0.0
for changed defaults; 1.6 to 1.20 for the losses.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.computed_defaults import LibraryDefaults, SectionValues
from rehearsal.simulator.planning.libraries.families.huggingface import (
    LORA_FLAGS,
    TRAINER_MEMORY_OPTIONS,
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    PlanSections,
)
from rehearsal.simulator.planning.libraries.memory_options import join_options
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import (
    RESIDENT_DEFAULTS,
    Backend,
    FinetuningDefaults,
    RlTraits,
    Tool,
)
from rehearsal.simulator.planning.libraries.tools.hf_trainer import (
    DDP,
    DEEPSPEED,
    FSDP,
    TRAINER_FLAGS,
)
from rehearsal.simulator.planning.libraries.trainer_backends import (
    default_lora_dropout,
    default_to_padding,
    get_16_bit_dtype,
    list_trainer_backends,
    spell_4_bit_storage,
)

TRL_OPTIONS = OptionNames(
    "--{name} {value}",
    {
        "model.sequence_length": TRAINER_OPTIONS["model.sequence_length"],
        "rollout.samples_per_prompt": "num_generations",
        "rollout.max_response_length": "max_completion_length",
        "rollout.tensor": "vllm_tensor_parallel_size",
        "rollout.memory_fraction": "vllm_gpu_memory_utilization",
        "rollout.max_context_length": "vllm_max_model_length",
        "rollout.sleep": "vllm_enable_sleep_mode",
        "epochs": "num_iterations",
        "kl_coefficient": "beta",
        "samples_per_generation": "generation_batch_size",
        "steps_per_generation": "steps_per_generation",
        "vllm": "use_vllm",
        "vllm_mode": "vllm_mode",
        "prompt_limit": "max_prompt_length",
    },
)
SERVER_MEMORY_FRACTION = 0.9
"""The default of a vLLM server, as opposed to that of a colocated engine."""
_MIN_SAMPLES_WITH_FULL_LENGTH = 16  # per rank; the longest of so many is usually near the limit


def select_grpo_padding(samples_per_rank: int) -> str:
    """Return `batch.padding` for GRPO, where each rank pads all its responses to their longest."""
    return "max-length" if samples_per_rank >= _MIN_SAMPLES_WITH_FULL_LENGTH else "longest"


def _default_padding(values: SectionValues) -> str:
    rollout = values["rollout"]
    cluster = values["cluster"]
    layout = values["parallelism"]
    num_gpus = cluster["nodes"] * cluster["gpus_per_node"] - rollout["gpus"]
    num_ranks = max(num_gpus // (layout["tensor"] * layout["context"]), 1)
    return select_grpo_padding(rollout["prompts"] * rollout["samples_per_prompt"] // num_ranks)


def _list_job_defaults(_: Tool, values: SectionValues) -> LibraryDefaults:
    if not (rollout := values.get("rollout")):
        return {}
    # A server has its own command, whose TP size the trainer's options do not decide.
    server = {"rollout.memory_fraction": SERVER_MEMORY_FRACTION, "rollout.tensor": None}
    return {**default_to_padding(values, _default_padding), **(server if rollout["gpus"] else {})}


def spell_vllm_mode(plan: PlanSections) -> str:
    """Return whether vLLM shares the trainer's GPUs, or runs as a server on its own."""
    num_gpus = plan.rollout.gpus if plan.rollout else 0
    return TRL_OPTIONS.format(
        "vllm_mode", f"server (on {num_gpus} of the GPUs)" if num_gpus else "colocate"
    )


def _spell_lora(plan: PlanSections) -> str:
    flags = LORA_FLAGS.format(value=plan.model.lora_rank)
    return join_options(flags, f"--dtype {get_16_bit_dtype(plan)}")  # its scripts load fp32


def _spell_quantization(plan: PlanSections) -> str:
    return join_options(
        TRAINER_OPTIONS.format("model.quantization=nf4", "true"), spell_4_bit_storage(plan)
    )


def _default_adapter_precision(values: SectionValues) -> str | None:
    """Return "base" for QLoRA in bf16, whose adapters the trainers cast to bf16."""
    is_quantized = values["model"]["quantization"] not in {None, "none"}
    return "base" if is_quantized and values["training"]["precision"] == "bf16" else None


def _list_backends(*chunked_objectives: str) -> dict[str, Backend]:
    """Return the backends of a release whose trainers for these objectives hold no logits."""

    def default_fused_loss(values: SectionValues) -> bool | None:
        is_chunked = values["training"]["objective"] in chunked_objectives
        return True if is_chunked and not values["model"]["num_labels"] else None

    backend = Backend(
        defaults={
            "model.fused_loss": default_fused_loss,
            "model.lora_dropout": default_lora_dropout,
            "model.adapter_precision": _default_adapter_precision,
        },
        job_defaults=_list_job_defaults,
        rl_defaults=RESIDENT_DEFAULTS,
        memory_options={
            **TRAINER_MEMORY_OPTIONS,
            **TRAINER_FLAGS,
            "model.lora_rank": _spell_lora,
            "model.quantization": _spell_quantization,
        },
        rl_memory_options={
            **TRL_OPTIONS.spell(
                *("rollout.tensor", "rollout.memory_fraction", "rollout.max_context_length"),
                *("rollout.sleep", "rollout.max_response_length"),
            ),
            "rollout.gpus": spell_vllm_mode,
            "training.offload_activations": None,
        },
    )
    return list_trainer_backends(backend, ddp=DDP, fsdp=FSDP, deepspeed=DEEPSPEED)


TRL = Tool(
    name="trl",
    version="1.20",
    rl=RlTraits(serializes_batch=False, serves_whole_context=True),
    tiles_logits=True,
    evaluates_with_liger_loss=True,
    backends=_list_backends("supervised", "dpo", "grpo"),
    option_names=TRL_OPTIONS,
    option_defaults={
        TRL_OPTIONS["model.sequence_length"]: 1024,
        TRL_OPTIONS["rollout.samples_per_prompt"]: 8,
        TRL_OPTIONS["rollout.max_response_length"]: 512,
        TRL_OPTIONS["rollout.tensor"]: 1,
        TRL_OPTIONS["rollout.memory_fraction"]: 0.3,
    },
    finetuning=FinetuningDefaults(has_checkpointing=True, has_peft_targets=True),
)
TOOLS = (
    TRL,
    TRL.derive_earlier("1.14", (1, 15), backends=_list_backends("supervised")),
    TRL.derive_earlier("1.6", (1, 7), backends=_list_backends()),
)
