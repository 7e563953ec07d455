"""slime, which trains with Megatron-LM and generates with SGLang.

Source: THUDM/slime @624b824a, `slime/utils/arguments.py`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.computed_defaults import SectionValues
from rehearsal.simulator.planning.libraries.layout_support_check import PlanSections
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend, RlTraits, Tool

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


def _default_offload(values: SectionValues) -> tuple[str, ...]:
    """Return the reference, which is a copy on the host, and all else if the GPUs are shared."""
    is_shared = not values["rollout"]["gpus"] or values["training"]["objective"] == "ppo"
    return ("weights", "optimizer", "reference") if is_shared else ("reference",)


def _spell_token_budget(plan: PlanSections) -> str:
    tokens_per_gpu = (plan.batch.max_tokens or 0) // plan.parallelism.context
    return SLIME_OPTIONS.format("batch.max_tokens", tokens_per_gpu)


def _build_backend(*, has_library_options: bool) -> Backend:
    return Backend(
        has_library_options=has_library_options,
        rl_defaults={"rollout.offload": _default_offload},
        rl_memory_options={
            **SLIME_OPTIONS.spell(
                "rollout.tensor", "rollout.memory_fraction", "rollout.max_response_length"
            ),
            "batch.max_tokens": _spell_token_budget,
            "model.fused_loss": None,
        },
    )


SLIME = Tool(
    name="slime",
    version="624b824a",
    rl=RlTraits(serializes_batch=False),
    backends={
        "megatron-lm": _build_backend(has_library_options=True),
        "hf-fsdp": _build_backend(has_library_options=False),
    },
    option_names=SLIME_OPTIONS,
    option_defaults={SLIME_OPTIONS[key]: value for key, value in _DEFAULTS.items()},
)
TOOLS = (SLIME,)
