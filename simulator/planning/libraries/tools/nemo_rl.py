"""NeMo-RL. Its jobs inherit their values from an example config, which stands for its defaults.

Source: NVIDIA-NeMo/RL @7ea279ab, `examples/configs/grpo_math_1B.yaml` and
`nemo_rl/models/policy/workers/`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    compute_dtype,
)
from rehearsal.simulator.planning.libraries.families.huggingface import (
    FSDP_SUPPORT,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    PlanSections,
)
from rehearsal.simulator.planning.libraries.megatron_fields import (
    BRIDGE_DEFAULTS,
    MEGATRON_CORE_SUPPORT,
    format_hydra_value,
    list_field_defaults,
    spell_megatron_fields,
)
from rehearsal.simulator.planning.libraries.memory_options import Spelling, join_options
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend, RlTraits, Tool
from rehearsal.simulator.planning.libraries.trainer_backends import FP32_MODEL_DEFAULTS
from rehearsal.topologies.hardware import FULL_PRECISIONS

DTENSOR = "policy.dtensor_cfg."
MEGATRON = "policy.megatron_cfg."
GENERATION = "policy.generation."
_VLLM = f"{GENERATION}vllm_cfg."
_SGLANG = f"{GENERATION}sglang_cfg."
_TRTLLM = f"{GENERATION}trtllm_cfg."


def _in_each_algorithm(name: str) -> tuple[str, ...]:
    return f"grpo.{name}", f"ppo.{name}"


NEMO_RL_OPTIONS = OptionNames(
    "{name}={value}",
    {
        "batch.global": "policy.train_global_batch_size",
        "batch.micro": "policy.train_micro_batch_size",
        "batch.max_tokens": "policy.sequence_packing.train_mb_tokens",
        "cluster.gpus_per_node": "cluster.gpus_per_node",
        "cluster.nodes": "cluster.num_nodes",
        "model.name": "policy.model_name",
        "parallelism.recompute": f"{DTENSOR}activation_checkpointing",
        "parallelism.sequence": f"{DTENSOR}sequence_parallel",
        "rollout.cuda_graph=false": f"{_VLLM}enforce_eager",
        "rollout.max_response_length": f"{GENERATION}max_new_tokens",
        "rollout.max_sequences": f"{GENERATION}vllm_kwargs.max_num_seqs",
        "rollout.memory_fraction": (
            f"{_VLLM}gpu_memory_utilization",
            f"{_TRTLLM}gpu_memory_utilization",
            f"{_SGLANG}mem_fraction_static",
        ),
        "rollout.tensor": (
            f"{_VLLM}tensor_parallel_size",
            f"{_TRTLLM}tensor_parallel_size",
            f"{_SGLANG}tp_size",
        ),
        "rollout.max_context_length": f"{_VLLM}max_model_len",
        "rollout.expert": f"{_VLLM}expert_parallel_size",
        "rollout.quantization": f"{_VLLM}precision",
        "rollout.fp8_cache": f"{_VLLM}kv_cache_dtype",
        "rollout.max_batched_tokens": f"{GENERATION}vllm_kwargs.max_num_batched_tokens",
        "rollout.prompts": _in_each_algorithm("num_prompts_per_step"),
        "rollout.samples_per_prompt": _in_each_algorithm("num_generations_per_prompt"),
        "training.offload_parameters": f"{DTENSOR}cpu_offload",
        "training.precision": "policy.precision",
        "shard_groups": f"{DTENSOR}dp_replicate_size",
        "dynamic_batches": "policy.sequence_packing.enabled",
        "sorted_batches": "policy.dynamic_batching.enabled",
        "sorted_batch_tokens": "policy.dynamic_batching.train_mb_tokens",
        "engine_pp_size": f"{_VLLM}pipeline_parallel_size",
        "epochs": "ppo.ppo_epochs",
        "turns": _in_each_algorithm("max_rollout_turns"),
        "kl_coefficient": "loss_fn.reference_policy_kl_penalty",
        "skips_old_policy": "loss_fn.force_on_policy_ratio",
        "sample_limit": "policy.max_total_sequence_length",
        "prompt_limit": "data.max_input_seq_length",
    },
)
_DEFAULTS = {
    "rollout.samples_per_prompt": 16,
    "rollout.tensor": 1,
    "rollout.memory_fraction": 0.6,
    "kl_coefficient": 0.01,
}
MEGATRON_DEFAULTS = {
    **BRIDGE_DEFAULTS,
    "use_distributed_optimizer": True,
    "sequence_parallel": False,
}


def _list_megatron_job_defaults(_: Tool, values: SectionValues) -> LibraryDefaults:
    training = values["training"]
    is_mixed = training["precision"] not in FULL_PRECISIONS and training["master_weights"]
    has_gpu_adam = training["optimizer"] == "adam" and not training["offload"]
    return {
        **list_field_defaults(MEGATRON_DEFAULTS, values),
        "training.gradient_precision": compute_dtype(values) or "bf16",
        "training.precision_aware_optimizer": is_mixed and has_gpu_adam,
        "training.fused_accumulation": False,
    }


def _default_offload(values: SectionValues) -> tuple[str, ...]:
    """Return the reference, which is a state dict on the host, and all else if colocated."""
    return ("reference",) if values["rollout"]["gpus"] else ("weights", "optimizer", "reference")


def _format_megatron_field(field: str, value: object) -> str:
    table = f"{MEGATRON}optimizer." if "optimizer" in field else MEGATRON
    return f"{table}{field}={format_hydra_value(value)}"


def _spell_end_stages(plan: PlanSections) -> str:
    stages = plan.parallelism.stages or ()
    first, last = (stages[0], stages[-1]) if len(set(stages)) > 1 else (None, None)
    return join_options(
        _format_megatron_field("num_layers_in_first_pipeline_stage", first),
        _format_megatron_field("num_layers_in_last_pipeline_stage", last),
    )


def _spell_placement(plan: PlanSections) -> str:
    table = f"{GENERATION}colocated."
    num_gpus = plan.rollout.gpus if plan.rollout else 0
    if not num_gpus:
        return f"{table}enabled=true"
    gpus_per_node = min(num_gpus, plan.cluster.gpus_per_node)
    return join_options(
        f"{table}enabled=false",
        f"{table}resources.num_nodes={num_gpus // gpus_per_node}",
        f"{table}resources.gpus_per_node={gpus_per_node}",
    )


def _spell_lora(table: str) -> str:
    return join_options(f"{table}.enabled=true", f"{table}.dim={{value}}")


def _is_packed(plan: PlanSections) -> bool:
    return bool(plan.batch.max_tokens) or plan.batch.padding in {None, "packed"}


_MEMORY_OPTIONS: dict[str, Spelling] = {
    **NEMO_RL_OPTIONS.spell(
        *("batch.micro", "batch.max_tokens"),
        *("rollout.tensor", "rollout.memory_fraction", "rollout.max_response_length"),
        "rollout.max_context_length",
    ),
    "rollout.gpus": _spell_placement,
}
_DTENSOR = Backend(
    support=replace(
        FSDP_SUPPORT,
        zero_stages=(3,),
        features=("tensor", "sequence", "context", "expert", "shard"),
        conflicts=(
            *FSDP_SUPPORT.conflicts,
            LayoutConflict(
                "context",
                "context parallelism with sequence packing",
                "remove the key, or use Megatron",
                lambda plan, layout: layout.context > 1 and _is_packed(plan),
            ),
        ),
    ),
    job_defaults=lambda *_: {"parallelism.recompute": "none"},
    rl_defaults={
        **FP32_MODEL_DEFAULTS,
        "parallelism.reduce_each": True,
        "rollout.offload": _default_offload,
    },
    rl_memory_options={
        **_MEMORY_OPTIONS,
        **NEMO_RL_OPTIONS.spell("parallelism.sequence", "training.offload_parameters"),
        "model.lora_rank": _spell_lora(f"{DTENSOR}lora_cfg"),
        "parallelism.recompute": NEMO_RL_OPTIONS.spell_checkpointing(),
        "parallelism.tensor": f"{DTENSOR}tensor_parallel_size={{value}}",
        "parallelism.context": f"{DTENSOR}context_parallel_size={{value}}",
        # The example configs lack these two keys.
        "parallelism.expert": f"++{DTENSOR}expert_parallel_size={{value}}",
        "parallelism.shard": "++" + NEMO_RL_OPTIONS.format("shard_groups", "{shard_groups}"),
    },
)
_CHECKPOINTING = join_options(
    f"{MEGATRON}activation_checkpointing=true", f"{MEGATRON}recompute_granularity={{value}}"
)
_MEGATRON = Backend(
    support=replace(
        MEGATRON_CORE_SUPPORT,
        schedules=("1f1b",),
        context_methods=("ring",),
        conflicts=(
            *MEGATRON_CORE_SUPPORT.conflicts,
            LayoutConflict(
                "context",
                "context parallelism without sequence packing",
                "set batch.max_tokens",
                lambda plan, layout: layout.context > 1 and not _is_packed(plan),
            ),
            LayoutConflict(
                "stages",
                "uneven pipeline stages other than the first and the last",
                "give the others equally many layers",
                lambda _, layout: len(set((layout.stages or ())[1:-1])) > 1,
            ),
            LayoutConflict(
                "stages",
                "uneven pipeline stages other than the first and the last",
                "give the others equally many layers",
                lambda _, layout: (
                    not layout.stages and layout.balance == "time" and layout.pipeline > 3
                ),
                is_fatal=False,  # its recipes balance the stages through the first and the last
            ),
        ),
    ),
    job_defaults=_list_megatron_job_defaults,
    rl_defaults={"rollout.offload": _default_offload},
    rl_memory_options={
        **_MEMORY_OPTIONS,
        **spell_megatron_fields(_format_megatron_field),
        "model.lora_rank": _spell_lora(f"{MEGATRON}peft"),
        "parallelism.context_method": None,
        "parallelism.stages": _spell_end_stages,
        "parallelism.recompute": {
            "none": f"{MEGATRON}activation_checkpointing=false",
            **dict.fromkeys(("selective", "full"), _CHECKPOINTING),
        },
    },
)
NEMO_RL = Tool(
    name="nemo-rl",
    has_own_loop=True,
    version="7ea279ab",
    rl=RlTraits(balances_updates=True, swaps_reference=True, slices_logits=True),
    backends={"hf-fsdp": _DTENSOR, "nemo": _MEGATRON},
    option_names=NEMO_RL_OPTIONS,
    option_defaults={NEMO_RL_OPTIONS[key]: value for key, value in _DEFAULTS.items()},
)
TOOLS = (NEMO_RL,)
