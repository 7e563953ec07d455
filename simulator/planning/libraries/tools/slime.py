"""slime, which trains with Megatron-LM and generates with SGLang.

Source: THUDM/slime @624b824a, `slime/utils/arguments.py`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import SectionValues
from rehearsal.simulator.planning.libraries.families.huggingface import (
    FSDP_SUPPORT,
)
from rehearsal.simulator.planning.libraries.families.megatron import (
    MEGATRON_OPTIONS,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    PlanSections,
)
from rehearsal.simulator.planning.libraries.megatron_fields import (
    MEGATRON_CORE_SUPPORT,
    VPP_FIELD,
    list_field_defaults,
    spell_megatron_fields,
)
from rehearsal.simulator.planning.libraries.memory_options import Spelling, join_options
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend, RlTraits, Tool
from rehearsal.simulator.planning.libraries.trainer_backends import FP32_MODEL_DEFAULTS
from rehearsal.simulator.planning.post_training.rollout_layout import trainer_cluster

SLIME_OPTIONS = OptionNames(
    "--{name} {value}",
    {
        "model.name": "hf-checkpoint",
        "batch.max_tokens": "max-tokens-per-gpu",
        "rollout.prompts": "rollout-batch-size",
        "rollout.samples_per_prompt": "n-samples-per-prompt",
        "rollout.max_response_length": "rollout-max-response-len",
        "rollout.gpus": "rollout-num-gpus",
        "rollout.tensor": "rollout-num-gpus-per-engine",
        "rollout.expert": ("sglang-ep-size", "sglang-expert-parallel-size"),
        "rollout.memory_fraction": "sglang-mem-fraction-static",
        "rollout.cuda_graph=false": "sglang-disable-cuda-graph",
        "rollout.max_sequences": "sglang-max-running-requests",
        "rollout.quantization": "sglang-quantization",
        "rollout.fp8_cache": "sglang-kv-cache-dtype",
        "run.steps": "num-rollout",
        "colocate": "colocate",
        "dynamic_batches": "use-dynamic-batch-size",
        "dynamic_sampling": "dynamic-sampling-filter-path",
        "engine_dp_size": ("sglang-dp-size", "sglang-data-parallel-size"),
        "engine_pp_size": ("sglang-pp-size", "sglang-pipeline-parallel-size"),
        "estimator": "advantage-estimator",
        "generated_prompts": "over-sampling-batch-size",
        "kl_coefficient": "kl-coef",
        "kl_loss": "use-kl-loss",
        "prompt_limit": "rollout-max-prompt-len",
        "sample_limit": "rollout-max-context-len",
        "skips_old_policy": "use-rollout-logprobs",
        "trainer_nodes": "actor-num-nodes",
        "trainer_gpus_per_node": "actor-num-gpus-per-node",
        "updates_per_step": "num-steps-per-rollout",
    },
)
_DEFAULTS = {
    "rollout.samples_per_prompt": 1,
    "rollout.tensor": 1,
    "estimator": "grpo",
    "trainer_nodes": 1,
    "trainer_gpus_per_node": 8,
}
FIXED_FIELDS = {"use_distributed_optimizer": True}
"""The fields of Megatron-Core that slime sets whatever the job says."""


def _default_offload(values: SectionValues) -> tuple[str, ...]:
    """Return the reference, which is a copy on the host, and all else if the GPUs are shared."""
    is_shared = not values["rollout"]["gpus"] or values["training"]["objective"] == "ppo"
    return ("weights", "optimizer", "reference") if is_shared else ("reference",)


def _spell_token_budget(plan: PlanSections) -> str:
    tokens_per_gpu = (plan.batch.max_tokens or 0) // plan.parallelism.context
    return SLIME_OPTIONS.format("batch.max_tokens", tokens_per_gpu)


def _spell_placement(plan: PlanSections) -> str:
    trainer = trainer_cluster(plan.cluster, plan.rollout)
    flag = SLIME_OPTIONS.format
    num_gpus = plan.cluster.num_devices - trainer.num_devices
    return join_options(
        flag("trainer_nodes", trainer.nodes),
        flag("trainer_gpus_per_node", trainer.gpus_per_node),
        flag("rollout.gpus", num_gpus) if num_gpus else flag("colocate", ""),
    )


def _format_megatron_field(field: str, value: object) -> str:
    """Return Megatron-LM's flag for a field; empty if its absence gives the value."""
    name = MEGATRON_OPTIONS["parallelism.virtual_stages"] if field == VPP_FIELD else field
    flag = f"--{name.replace('_', '-')}"
    if value is None or isinstance(value, bool):
        return flag if value else ""
    return f"{flag} {' '.join(value) if isinstance(value, tuple) else value}"


_RL_FLAGS: dict[str, Spelling] = {
    **MEGATRON_OPTIONS.spell("batch.micro"),
    **SLIME_OPTIONS.spell(
        "rollout.tensor", "rollout.memory_fraction", "rollout.max_response_length"
    ),
    "batch.max_tokens": _spell_token_budget,
    "rollout.gpus": _spell_placement,
}
_MEGATRON_FLAGS: dict[str, Spelling | None] = {
    **spell_megatron_fields(_format_megatron_field, layout_sets_vpp=True),
    "parallelism.zero": None,
    **MEGATRON_OPTIONS.spell("batch.micro"),
}
_MEGATRON = Backend(
    support=replace(
        MEGATRON_CORE_SUPPORT,
        zero_stages=(1,),
    ),
    job_defaults=lambda _, values: list_field_defaults(FIXED_FIELDS, values),
    memory_options=_MEGATRON_FLAGS,
    rl_defaults={"rollout.offload": _default_offload},
    rl_memory_options={**_MEGATRON_FLAGS, **_RL_FLAGS},
)
_FSDP = Backend(
    support=replace(FSDP_SUPPORT, zero_stages=(3,), features=("context",)),
    job_defaults=lambda *_: {"parallelism.recompute": "none"},
    rl_defaults={**_MEGATRON.rl_defaults, **FP32_MODEL_DEFAULTS},
    rl_memory_options={
        **_RL_FLAGS,
        **MEGATRON_OPTIONS.spell("parallelism.context"),
        "parallelism.recompute": {"full": "--gradient-checkpointing"},
    },
)
SLIME = Tool(
    name="slime",
    version="624b824a",
    rl=RlTraits(serializes_batch=False),
    # Until January 2026, `fsdp_utils/actor.py` had CP, with ring-flash-attn.
    backends={"megatron-lm": _MEGATRON, "hf-fsdp": _FSDP.with_contiguous_cp()},
    option_names=SLIME_OPTIONS,
    option_defaults={SLIME_OPTIONS[key]: value for key, value in _DEFAULTS.items()},
)
TOOLS = (SLIME,)
