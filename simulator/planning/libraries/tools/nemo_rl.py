"""NeMo-RL. Its jobs inherit every value from an example config, so it has no option defaults.

Source: NVIDIA-NeMo/RL @7ea279ab, `examples/configs/grpo_math_1B.yaml` and
`nemo_rl/models/policy/workers/`.
"""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.computed_defaults import SectionValues
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import Backend, RlTraits, Tool

DTENSOR, MEGATRON, GENERATION = (
    f"policy.{name}." for name in ("dtensor_cfg", "megatron_cfg", "generation")
)
_VLLM, _SGLANG, _TRTLLM = (f"{GENERATION}{name}_cfg." for name in ("vllm", "sglang", "trtllm"))


def _in_each_algorithm(name: str) -> tuple[str, ...]:
    return f"grpo.{name}", f"ppo.{name}"


NEMO_RL_OPTIONS = OptionNames(
    "{name}={value}",
    {
        "batch.global": "policy.train_global_batch_size",
        "batch.micro": "policy.train_micro_batch_size",
        "batch.max_tokens": "policy.sequence_packing.train_mb_tokens",
        "cluster.devices_per_node": "cluster.gpus_per_node",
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
        "rollout.expert": f"{_VLLM}expert_parallel_size",
        "rollout.quantization": f"{_VLLM}precision",
        "rollout.fp8_cache": f"{_VLLM}kv_cache_dtype",
        "rollout.max_batched_tokens": f"{GENERATION}vllm_kwargs.max_num_batched_tokens",
        "rollout.prompts": _in_each_algorithm("num_prompts_per_step"),
        "rollout.samples_per_prompt": _in_each_algorithm("num_generations_per_prompt"),
        "training.offload_parameters": f"{DTENSOR}cpu_offload",
        "training.precision": "policy.precision",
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


def _default_offload(values: SectionValues) -> tuple[str, ...]:
    """Return the reference, which is a state dict on the host, and all else if colocated."""
    return ("reference",) if values["rollout"]["gpus"] else ("weights", "optimizer", "reference")


_MEMORY_OPTIONS = NEMO_RL_OPTIONS.spell(
    *("batch.micro", "batch.max_tokens"),
    *("rollout.tensor", "rollout.memory_fraction", "rollout.max_response_length"),
)
_DTENSOR = Backend(
    has_library_options=False,
    rl_defaults={"parallelism.reduce_each": True, "rollout.offload": _default_offload},
    rl_memory_options={
        **_MEMORY_OPTIONS,
        **NEMO_RL_OPTIONS.spell("parallelism.sequence", "training.offload_parameters"),
        "parallelism.recompute": {"full": NEMO_RL_OPTIONS.format("parallelism.recompute", "True")},
        "parallelism.tensor": f"{DTENSOR}tensor_parallel_size={{value}}",
        "parallelism.context": f"{DTENSOR}context_parallel_size={{value}}",
    },
)
_MEGATRON = Backend(
    has_library_options=False,
    rl_defaults={"rollout.offload": _default_offload},
    rl_memory_options={
        **_MEMORY_OPTIONS,
        **{
            f"parallelism.{axis}": f"{MEGATRON}{axis}_model_parallel_size={{value}}"
            for axis in ("tensor", "pipeline", "expert")
        },
        "parallelism.context": f"{MEGATRON}context_parallel_size={{value}}",
        "parallelism.sequence": f"{MEGATRON}sequence_parallel=True",
        "parallelism.recompute": {"full": f"{MEGATRON}activation_checkpointing=True"},
    },
)
NEMO_RL = Tool(
    name="nemo-rl",
    version="7ea279ab",
    rl=RlTraits(balances_updates=True, swaps_reference=True, slices_logits=True),
    backends={"hf-fsdp": _DTENSOR, "nemo": _MEGATRON},
    option_names=NEMO_RL_OPTIONS,
)
TOOLS = (NEMO_RL,)
