"""OpenRLHF.

Source: OpenRLHF/OpenRLHF @3c3be623, `cli/train_sft.py` and `train_ppo_ray.py`, and their earlier
flat option names.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    RL_OBJECTIVES,
    LibraryDefaults,
    SectionValues,
)
from rehearsal.simulator.planning.libraries.families.deepspeed import get_hpz_size
from rehearsal.simulator.planning.libraries.layout_support_check import (
    PlanSections,
)
from rehearsal.simulator.planning.libraries.memory_options import Spelling, join_options
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import (
    RESIDENT_DEFAULTS,
    Backend,
    FinetuningDefaults,
    RlTraits,
    Tool,
)
from rehearsal.simulator.planning.libraries.trainer_backends import (
    TRAINER_DEEPSPEED_SUPPORT,
    default_to_flash_attention,
    default_to_padding,
)
from rehearsal.simulator.planning.post_training.rollout_layout import trainer_cluster

_OPTIONS = OptionNames(
    "--{name} {value}",
    {
        "model.name": ("actor.model_name_or_path", "pretrain"),
        "model.lora_rank": ("ds.lora.rank", "lora_rank"),
        "model.lora_targets": ("ds.lora.target_modules", "target_modules"),
        "model.quantization=nf4": ("ds.load_in_4bit", "load_in_4bit"),
        "model.kernels=liger": ("ds.use_liger_kernel", "use_liger_kernel"),
        "batch.global": ("train.batch_size", "train_batch_size"),
        "batch.micro": ("train.micro_batch_size", "micro_train_batch_size"),
        "batch.max_tokens": ("train.max_tokens_per_gpu", "train_max_tokens_per_gpu"),
        "batch.padding=none": ("ds.packing_samples", "packing_samples"),
        "parallelism.zero": ("ds.zero_stage", "zero_stage"),
        "parallelism.shard": ("ds.zpg", "zpg"),
        "parallelism.tensor": ("ds.tensor_parallel_size", "ds_tensor_parallel_size"),
        "parallelism.context": ("ds.ring_attn_size", "ring_attn_size"),
        "parallelism.recompute": ("actor.gradient_checkpointing_enable", "gradient_checkpointing"),
        "training.precision": ("ds.param_dtype", "param_dtype"),
        "training.attention_kernel": (
            "ds.attn_implementation",
            "attn_implementation",
            "flash_attn",
        ),
        "training.offload": ("ds.adam_offload", "adam_offload"),
        "rollout.prompts": ("rollout.batch_size", "rollout_batch_size"),
        "rollout.samples_per_prompt": ("rollout.n_samples_per_prompt", "n_samples_per_prompt"),
        "rollout.max_response_length": (
            "rollout.max_new_tokens",
            "max_new_tokens",
            "generate_max_len",
        ),
        "rollout.tensor": ("vllm.tensor_parallel_size", "vllm_tensor_parallel_size"),
        "rollout.memory_fraction": ("vllm.gpu_memory_utilization", "vllm_gpu_memory_utilization"),
        "rollout.cuda_graph=false": ("vllm.enforce_eager", "enforce_eager"),
        "rollout.sleep": ("vllm.enable_sleep", "vllm_enable_sleep"),
        "rollout.offload=optimizer": ("ds.enable_sleep", "deepspeed_enable_sleep"),
        "rollout.offload=reference": ("ref.offload", "ref_reward_offload"),
        "rollout.max_staleness": ("train.async_queue_size", "async_queue_size"),
        "rollout.in_flight_updates": ("train.partial_rollout_enable", "partial_rollout"),
        "asynchronous": ("train.async_enable", "async_train"),
        "colocate": ("train.colocate_all", "colocate_all_models"),
        "colocate_reference": ("train.colocate_actor_ref", "colocate_actor_ref"),
        "dynamic_batches": ("train.dynamic_batch_enable", "use_dynamic_batch"),
        "dynamic_sampling": ("algo.dynamic_filtering_enable", "dynamic_filtering"),
        "engines": ("vllm.num_engines", "vllm_num_engines"),
        "epochs": ("train.max_epochs", "max_epochs"),
        "estimator": ("algo.advantage.estimator", "advantage_estimator"),
        "kl_coefficient": ("algo.kl.init_coef", "init_kl_coef"),
        "prompt_limit": "prompt_max_len",
        "sample_limit": ("data.max_len", "max_len"),
        "trainer_nodes": ("actor.num_nodes", "actor_num_nodes"),
        "trainer_gpus_per_node": ("actor.num_gpus_per_node", "actor_num_gpus_per_node"),
    },
)
"""The options of `train_ppo_ray`, each with its earlier flat name."""
_DEFAULTS = {
    "model.lora_targets": "all-linear",
    "batch.global": 128,
    "batch.micro": 1,
    "batch.max_tokens": 16192,
    "parallelism.zero": 2,
    "training.precision": "bf16",
    "training.attention_kernel": "flash_attention_2",
    "rollout.prompts": 1024,
    "rollout.samples_per_prompt": 1,
    "rollout.tensor": 1,
    "rollout.memory_fraction": 0.95,
    "rollout.max_staleness": 1,
    "estimator": "gae",
    "kl_coefficient": 0.01,
    "trainer_nodes": 1,
    "trainer_gpus_per_node": 8,
}
GROUPED_RL_DEFAULTS = {"data.max_len": 2048}
FLAT_RL_DEFAULTS = {"prompt_max_len": 1024, "generate_max_len": 1024, "micro_train_batch_size": 4}
"""The defaults that differ between the releases with grouped names and those with flat ones."""


def _list_job_defaults(tool: Tool, values: SectionValues) -> LibraryDefaults:
    is_rl = values["training"]["objective"] in RL_OBJECTIVES
    return {
        "parallelism.zero": tool.get_default("parallelism.zero"),
        **(default_to_padding(values, "longest") if is_rl else {}),
        # With the flat names, the other trainers need a flag for it.
        **(default_to_flash_attention(values) if is_rl or not tool.superseded_in else {}),
    }


def _spell_placement(names: OptionNames, plan: PlanSections) -> str:
    assert plan.rollout
    trainer = trainer_cluster(plan.cluster, plan.rollout)
    tp_size = plan.rollout.tensor or 1
    return join_options(
        names.format("trainer_nodes", trainer.nodes),
        names.format("trainer_gpus_per_node", trainer.gpus_per_node),
        names.format("colocate_reference" if plan.rollout.gpus else "colocate", ""),
        names.format("engines", (plan.rollout.gpus or trainer.num_devices) // tp_size),
    )


def _list_backends(names: OptionNames, sft_checkpointing: str) -> dict[str, Backend]:
    """Return the backends of a release with these option names."""
    flag = names.format
    common: dict[str, Spelling] = {
        **names.spell("batch.micro", "model.lora_rank", "parallelism.zero", "parallelism.tensor"),
        "parallelism.shard": lambda plan: flag("parallelism.shard", get_hpz_size(plan)),
        "parallelism.context": join_options(
            flag("parallelism.context"), flag("batch.padding=none", "")
        ),
        "training.offload": flag("training.offload", ""),
    }
    backend = Backend(
        support=replace(TRAINER_DEEPSPEED_SUPPORT, context_methods=("ring",)),
        memory_options={
            **common,
            "model.kernels": flag("model.kernels=liger", ""),
            "model.sequence_length": flag("sample_limit"),
            "parallelism.recompute": {"full": sft_checkpointing},
        },
        job_defaults=_list_job_defaults,
        rl_defaults=RESIDENT_DEFAULTS,
        rl_memory_options={
            **common,
            **names.spell(
                "rollout.tensor", "rollout.memory_fraction", "rollout.max_response_length"
            ),
            "batch.max_tokens": lambda plan: flag(
                "batch.max_tokens",
                (plan.batch.max_tokens or 0)
                // (plan.parallelism.context * plan.parallelism.tensor),
            ),
            "batch.padding": flag("batch.padding=none", ""),
            "parallelism.recompute": {"full": flag("parallelism.recompute", "")},
            "rollout.gpus": lambda plan: _spell_placement(names, plan) if plan.rollout else None,
            "rollout.sleep": flag("rollout.sleep", ""),
            "rollout.offload": {
                state: flag(f"rollout.offload={state}", "") for state in ("optimizer", "reference")
            },
        },
    )
    # `models/ring_attn_utils.py` cuts the packed sequence.
    return dict.fromkeys(("deepspeed", "deepspeed-0.20"), backend.with_contiguous_cp())


OPENRLHF = Tool(
    name="openrlhf",
    has_own_loop=True,
    version="3c3be623",
    rl=RlTraits(serializes_batch=False),
    backends=_list_backends(_OPTIONS, "--model.gradient_checkpointing_enable"),
    option_names=_OPTIONS,
    option_defaults={_OPTIONS[key]: value for key, value in _DEFAULTS.items()},
    finetuning=FinetuningDefaults(
        has_fixed_option_names=True,
        has_checkpointing=False,
        trainer_names={
            "pretrain": "model_name_or_path",
            "train_batch_size": "global_batch_size",
            "train.batch_size": "global_batch_size",
            "train.micro_batch_size": "micro_train_batch_size",
            "gradient_checkpointing_enable": "gradient_checkpointing",
            "param_dtype": "mixed_precision",
            "ring_attn_size": "context_parallel_size",
            "ds_tensor_parallel_size": "tensor_parallel_size",
            "max_norm": "max_grad_norm",
            "l2": "weight_decay",
        },
        option_values={
            "micro_train_batch_size": 8,
            "global_batch_size": 128,
            "max_len": 2048,
            "zero_stage": _DEFAULTS["parallelism.zero"],
            "target_modules": "all-linear",
        },
    ),
)
_FLAT_OPTIONS = replace(_OPTIONS, names={key: _OPTIONS.accepted(key)[-1] for key in _OPTIONS.names})
FLAT_OPENRLHF = OPENRLHF.derive_earlier(
    "0.10.1",
    (0, 10, 2),
    backends=_list_backends(_FLAT_OPTIONS, _FLAT_OPTIONS.format("parallelism.recompute", "")),
)
TOOLS = (OPENRLHF, FLAT_OPENRLHF)
