"""verl: its RL trainers, and its supervised trainers.

Source: verl 0.1 to 0.9.1, `trainer/config/` (`_generated_ppo_*trainer.yaml`, `sft_trainer.yaml`,
`sft_trainer_engine.yaml`), `trainer/main_ppo.py`, `workers/engine/fsdp/transformer_impl.py`, and
the configs in `experimental/one_step_off_policy` and `fully_async_policy`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    RL_OBJECTIVES,
    LibraryDefaults,
    SectionValues,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LibrarySupport,
    PlanSections,
    is_hybrid_sharded,
)
from rehearsal.simulator.planning.libraries.megatron_fields import (
    BRIDGE_DEFAULTS,
    MEGATRON_CORE_SUPPORT,
    format_hydra_value,
    list_field_defaults,
    spell_megatron_fields,
)
from rehearsal.simulator.planning.libraries.memory_options import Spelling
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.tool_record import (
    Backend,
    FinetuningDefaults,
    RlTraits,
    Tool,
)
from rehearsal.simulator.planning.libraries.trainer_backends import (
    FP32_MODEL_DEFAULTS,
    default_to_flash_attention,
    default_to_padding,
)

ACTOR = "actor_rollout_ref.actor."
MODEL = "actor_rollout_ref.model."
ROLLOUT = "actor_rollout_ref.rollout."
FSDP = f"{ACTOR}fsdp_config."
MEGATRON = f"{ACTOR}megatron."
REFERENCE = "actor_rollout_ref.ref."
TRANSFORMER = f"{MEGATRON}override_transformer_config."
DDP = f"{MEGATRON}override_ddp_config."
OPTIMIZER = f"{ACTOR}optim.override_optimizer_config."
MEGATRON_TABLES = (MEGATRON, TRANSFORMER, DDP, f"{ACTOR}optim.", OPTIMIZER)
"""The tables whose options are fields of Megatron-Core."""
MEGATRON_DEFAULTS = {
    **BRIDGE_DEFAULTS,
    "sequence_parallel": True,
    "use_distributed_optimizer": True,
    "grad_reduce_in_fp32": True,
}

VERL_OPTIONS = OptionNames(
    "{name}={value}",
    {
        "model.name": f"{MODEL}path",
        "model.lora_rank": (f"{MODEL}lora_rank", f"{MODEL}lora.rank"),
        "model.lora_targets": f"{MODEL}target_modules",
        "model.kernels=liger": f"{MODEL}use_liger",
        "model.fused_loss": f"{MODEL}use_fused_kernels",
        "batch.micro": f"{ACTOR}ppo_micro_batch_size_per_gpu",
        "batch.padding=none": f"{MODEL}use_remove_padding",
        "parallelism.recompute": f"{MODEL}enable_gradient_checkpointing",
        "parallelism.shard": f"{FSDP}fsdp_size",
        "parallelism.reshard": f"{FSDP}reshard_after_forward",
        "parallelism.reduce_each=false": (f"{FSDP}use_no_sync_for_gradient_accumulation"),
        "parallelism.context": tuple(f"{t}ulysses_sequence_parallel_size" for t in (ACTOR, FSDP)),
        "training.precision": (f"{FSDP}dtype", f"{MEGATRON}dtype"),
        "training.parameter_precision": f"{FSDP}model_dtype",
        "training.gradient_precision": f"{FSDP}mixed_precision.reduce_dtype",
        "training.foreach=false": f"{OPTIMIZER}fused",
        "training.attention_kernel": f"{MODEL}override_config.attn_implementation",
        "training.offload_parameters": f"{FSDP}offload_policy",
        "training.offload_activations": f"{MODEL}enable_activation_offload",
        "rollout.prompts": "data.train_batch_size",
        "rollout.samples_per_prompt": f"{ROLLOUT}n",
        "rollout.max_response_length": "data.max_response_length",
        "rollout.tensor": f"{ROLLOUT}tensor_model_parallel_size",
        "rollout.memory_fraction": f"{ROLLOUT}gpu_memory_utilization",
        "rollout.cuda_graph=false": f"{ROLLOUT}enforce_eager",
        "rollout.max_sequences": f"{ROLLOUT}max_num_seqs",
        "rollout.max_batched_tokens": f"{ROLLOUT}max_num_batched_tokens",
        "rollout.max_context_length": f"{ROLLOUT}max_model_len",
        "rollout.expert": f"{ROLLOUT}expert_parallel_size",
        "rollout.quantization": f"{ROLLOUT}quantization",
        "rollout.sleep": f"{ROLLOUT}free_cache_engine",
        "rollout.fp8_cache": tuple(
            f"{ROLLOUT}engine_kwargs.{engine}.kv_cache_dtype" for engine in ("vllm", "sglang")
        ),
        "rollout.offload=weights": (f"{FSDP}param_offload", f"{MEGATRON}param_offload"),
        "rollout.offload=optimizer": (f"{FSDP}optimizer_offload", f"{MEGATRON}optimizer_offload"),
        "rollout.offload=reference": tuple(
            f"{REFERENCE}{engine}.param_offload" for engine in ("fsdp_config", "megatron")
        ),
        "rollout.max_staleness": "async_training.staleness_threshold",
        "rollout.in_flight_updates": "async_training.partial_rollout",
        "run.steps": "trainer.total_training_steps",
        "prompt_limit": "data.max_prompt_length",
        "prompts_per_update": f"{ACTOR}ppo_mini_batch_size",
        "batch.max_tokens": f"{ACTOR}ppo_max_token_len_per_gpu",
        "strategy": (f"{ACTOR}strategy", "model_engine"),
        "entropy_coefficient": f"{ACTOR}entropy_coeff",
        "compiles_entropy": f"{ACTOR}use_torch_compile",
        "estimator": "algorithm.adv_estimator",
        "kl_loss": f"{ACTOR}use_kl_loss",
        "kl_reward": "algorithm.use_kl_in_reward",
        "epochs": f"{ACTOR}ppo_epochs",
        "skips_old_policy": (
            "algorithm.rollout_correction.bypass_mode",
            "async_training.use_rollout_log_probs",
        ),
        "dynamic_batches": f"{ACTOR}use_dynamic_bsz",
        "dynamic_sampling": "algorithm.filter_groups.enable",
        "generated_prompts": "data.gen_batch_size",
        "engine": f"{ROLLOUT}name",
        "engine_dp_size": f"{ROLLOUT}data_parallel_size",
        "engine_has_ep": f"{ROLLOUT}engine_kwargs.vllm.enable_expert_parallel",
        "engine_pp_size": f"{ROLLOUT}pipeline_model_parallel_size",
        "v1_trainer": "trainer.use_v1",
        "mode": "trainer.v1.trainer_mode",
        "colocate_async_lead": "trainer.v1.colocate_async.num_warmup_batches",
        "separate_async_lead": "trainer.v1.separate_async.num_warmup_batches",
        "updates_per_step": "trainer.v1.separate_async.parameter_sync_step",
        "standalone_nodes": f"{ROLLOUT}nnodes",
        "standalone_gpus_per_node": f"{ROLLOUT}n_gpus_per_node",
        "total_prompts": "rollout.total_rollout_steps",
        "batches_per_update": "async_training.require_batches",
        "updates_per_sync": "async_training.trigger_parameter_sync_step",
        "trainer_nodes": "trainer.nnodes",
        "trainer_gpus_per_node": "trainer.n_gpus_per_node",
        "rollout_nodes": "rollout.nnodes",
        "rollout_gpus_per_node": "rollout.n_gpus_per_node",
    },
)
_DEFAULTS = {
    "model.lora_targets": "all-linear",
    "batch.padding=none": True,
    "parallelism.recompute": True,
    "parallelism.reduce_each=false": False,
    "rollout.cuda_graph=false": False,
    "rollout.prompts": 1024,
    "rollout.samples_per_prompt": 1,
    "rollout.max_response_length": 512,
    "rollout.tensor": 2,
    "rollout.memory_fraction": 0.5,
    "rollout.max_sequences": 256,
    "rollout.max_staleness": 0.1,
    "rollout.in_flight_updates": True,
    "rollout.max_batched_tokens": 8192,
    "rollout.sleep": True,
    "training.parameter_precision": "fp32",
    "training.precision": "bfloat16",
    "entropy_coefficient": 0,
    "compiles_entropy": True,
    "estimator": "gae",
    "v1_trainer": True,
    "mode": "sync",
    "colocate_async_lead": 1,
    "separate_async_lead": 1,
    "updates_per_step": 4,
    "prompt_limit": 512,
    "prompts_per_update": 256,
    "batch.max_tokens": 16384,
    "batches_per_update": 1,
    "updates_per_sync": 4,
    "trainer_nodes": 1,
    "trainer_gpus_per_node": 8,
    "rollout_nodes": 1,
    "rollout_gpus_per_node": 8,
}
FSDP_LIBRARY = "hf-fsdp"
"""The library that models verl's FSDP engine."""
MEGATRON_LIBRARY = "megatron-lm"
"""The library that models verl's Megatron engine."""
_override = VERL_OPTIONS.format


def _list_fsdp_job_defaults(tool: Tool, values: SectionValues) -> LibraryDefaults:
    """Return the defaults of the FSDP engine, which is FSDP1 unless it offloads the optimizer."""
    offloads = values["training"]["offload"] or values["training"]["offload_parameters"]
    sharding = {"parallelism.zero": 3, "parallelism.fsdp_version": 2 if offloads else 1}
    if values["training"]["objective"] not in RL_OBJECTIVES:
        return {
            **sharding,
            **default_to_padding(values, "none"),
            **default_to_flash_attention(values),
        }
    is_padded = not tool.get_default("batch.padding=none")
    entropy = "compiled" if tool.get_default("compiles_entropy") else "eager"
    return {
        **sharding,
        **(default_to_padding(values, "max-length") if is_padded else {}),
        "parallelism.recompute": "full" if tool.get_default("parallelism.recompute") else "none",
        "training.entropy_bonus": entropy if tool.get_default("entropy_coefficient") else None,
    }


def _spell_token_budget(plan: PlanSections) -> str:
    return _override("batch.max_tokens", (plan.batch.max_tokens or 0) // plan.parallelism.context)


def _get_fsdp_size(plan: PlanSections) -> int:
    return plan.parallelism.shard if is_hybrid_sharded(plan.parallelism) else -1


def _format_megatron_field(field: str, value: object) -> str:
    """Return the override of a field. Those that its config lacks are added to an open table."""
    if field.endswith("parallel_size") or field in MEGATRON_DEFAULTS.keys() - BRIDGE_DEFAULTS:
        table = MEGATRON
    else:
        table = f"++{OPTIMIZER if 'optimizer' in field else TRANSFORMER}"
    return f"{table}{field}={format_hydra_value(value)}"


def _spell_offload(engine: str) -> Spelling:
    return {
        "weights": f"{ACTOR}{engine}.param_offload=true",
        "optimizer": f"{ACTOR}{engine}.optimizer_offload=true",
        "reference": f"actor_rollout_ref.ref.{engine}.param_offload=true",
    }


_MEMORY_OPTIONS: Mapping[str, Spelling] = {
    **VERL_OPTIONS.spell(
        *("batch.micro", "model.fused_loss", "rollout.max_response_length"),
        *("rollout.tensor", "rollout.memory_fraction", "rollout.sleep"),
        "rollout.max_context_length",
    ),
    "batch.max_tokens": _spell_token_budget,
    "rollout.gpus": "the trainer mode and GPU counts from `simulate export`",
}
_FSDP = Backend(
    defaults={"parallelism.reduce_each": True},
    job_defaults=_list_fsdp_job_defaults,
    rl_defaults={
        **FP32_MODEL_DEFAULTS,
        "rollout.offload": ("reference",),  # whatever its `param_offload` says
    },
    support=LibrarySupport(
        version="verl 0.9.1",
        source="verl/workers/engine/fsdp/",
        zero_stages=(3,),
        features=("context", "shard", "reshard"),
        context_methods=("ulysses",),
    ),
    memory_options={
        "batch.micro": "data.micro_batch_size_per_gpu={value}",
        "model.lora_rank": "model.lora_rank={value}",
        "model.kernels": "model.use_liger=true",
        "model.sequence_length": "data.max_length={value}",
        "parallelism.recompute": {
            "full": "model.enable_gradient_checkpointing=true",
            "none": "model.enable_gradient_checkpointing=false",
        },
        "parallelism.shard": lambda plan: f"engine.fsdp_size={_get_fsdp_size(plan)}",
        "parallelism.context": "engine.ulysses_sequence_parallel_size={value}",
        "training.offload_activations": "model.enable_activation_offload=true",
    },
    rl_memory_options={
        **_MEMORY_OPTIONS,
        **VERL_OPTIONS.spell(
            *("model.lora_rank", "training.offload_activations"),
            *("parallelism.reshard", "parallelism.context"),
        ),
        "batch.padding": _override("batch.padding=none", "true"),
        "parallelism.recompute": VERL_OPTIONS.spell_checkpointing(),
        "parallelism.shard": lambda plan: _override("parallelism.shard", _get_fsdp_size(plan)),
        "parallelism.reduce_each": _override("parallelism.reduce_each=false", "false"),
        "training.offload_parameters": f"{ACTOR}strategy=fsdp2 "
        + _override("training.offload_parameters"),
        "rollout.offload": _spell_offload("fsdp_config"),
    },
)
_MEGATRON = Backend(
    job_defaults=lambda _, values: list_field_defaults(MEGATRON_DEFAULTS, values),
    rl_defaults={"rollout.offload": ()},
    support=replace(
        MEGATRON_CORE_SUPPORT, version="verl 0.9.1", source="verl/workers/engine/megatron/"
    ),
    rl_memory_options={
        **_MEMORY_OPTIONS,
        **spell_megatron_fields(_format_megatron_field),
        "rollout.offload": _spell_offload("megatron"),
    },
)


def _list_backends(*missing_options: str, fsdp: Backend = _FSDP) -> dict[str, Backend]:
    """Return the backends of a release that has no options for some plan keys."""
    missing = dict.fromkeys(missing_options)
    return {
        name: replace(backend, rl_memory_options={**backend.rl_memory_options, **missing})
        for name, backend in ((FSDP_LIBRARY, fsdp), (MEGATRON_LIBRARY, _MEGATRON))
    }


VERL = Tool(
    name="verl",
    has_own_loop=True,
    version="0.9.1",
    rl=RlTraits(serializes_batch=False, offloads_after_each_phase=True, serves_whole_context=True),
    backends=_list_backends(),
    option_names=VERL_OPTIONS,
    option_defaults={VERL_OPTIONS[key]: value for key, value in _DEFAULTS.items()},
    finetuning=FinetuningDefaults(
        has_fixed_option_names=True,
        has_checkpointing=True,
        trainer_names={
            "model.partial_pretrain": "model_name_or_path",
            "model.path": "model_name_or_path",
            "data.train_batch_size": "global_batch_size",
            "data.micro_batch_size_per_gpu": "per_device_train_batch_size",
            "model.enable_gradient_checkpointing": "gradient_checkpointing",
            "model.enable_activation_offload": "activation_offloading",
            "model.fsdp_config.cpu_offload": "fsdp_offload_params",
            "engine.offload_policy": "fsdp_offload_params",
            "engine.reshard_after_forward": "fsdp_reshard_after_forward",
            "engine.dtype": "mixed_precision",
            "ulysses_sequence_parallel_size": "sequence_parallel_size",
            "engine.ulysses_sequence_parallel_size": "sequence_parallel_size",
            "trainer.total_training_steps": "max_steps",
            "trainer.total_epochs": "num_train_epochs",
            "data.max_length": "max_length",
            **{
                f"model.{name}": name
                for name in ("lora_rank", "target_modules", "use_liger", "use_remove_padding")
            },
        },
        option_values={
            "global_batch_size": 256,
            "per_device_train_batch_size": 4,
            "max_length": 1024,
            "target_modules": "all-linear",
            "mixed_precision": "bf16",
            "attn_implementation": "flash_attention_2",
            "use_fsdp": True,
        },
    ),
)

_SINCE_0_4 = (
    *("model.fused_loss", "model.lora_rank", "parallelism.reshard", "parallelism.reduce_each"),
    *("training.offload_activations", "training.offload_parameters"),
)
_SINCE_0_2 = (*_SINCE_0_4, "batch.micro", "batch.padding", "parallelism.context")
# Only this release defers the reduction of gradients to the last micro-batch.
_VERL_0_9_0 = VERL.derive_earlier(
    "0.9.0",
    (0, 9, 1),
    {"parallelism.reduce_each=false": True},
    backends=_list_backends(
        "parallelism.reduce_each", fsdp=replace(_FSDP, defaults={"parallelism.reduce_each": False})
    ),
)
# Until 0.8, batches pass through Ray. 0.7 and 0.8 sort each rank's samples by length.
_RAY_TRAITS = replace(VERL.rl, serializes_batch=True)
_VERL_0_8 = VERL.derive_earlier(
    "0.8", (0, 9), {"rollout.max_sequences": 1024}, rl=replace(_RAY_TRAITS, balances_updates=True)
)
_VERL_0_6 = _VERL_0_8.derive_earlier(
    "0.6",
    (0, 7),
    {"batch.padding=none": False},
    rl=replace(_RAY_TRAITS, serves_whole_context=False),
)
_VERL_0_5 = _VERL_0_6.derive_earlier("0.5", (0, 6), {"rollout.cuda_graph=false": True})
_VERL_0_3 = _VERL_0_5.derive_earlier(
    "0.3",
    (0, 4),
    {"entropy_coefficient": 0.001},
    backends=_list_backends(*_SINCE_0_4),
    always_has_reference=True,
)
_VERL_0_1 = _VERL_0_3.derive_earlier(
    "0.1",
    (0, 2),
    {"parallelism.recompute": False, "compiles_entropy": False},
    backends=_list_backends(
        *_SINCE_0_2, fsdp=replace(_FSDP, rl_defaults={**_FSDP.rl_defaults, "rollout.offload": ()})
    ),
)
TOOLS = (VERL, _VERL_0_9_0, _VERL_0_8, _VERL_0_6, _VERL_0_5, _VERL_0_3, _VERL_0_1)
