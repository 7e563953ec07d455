"""ModelScope's ms-swift, with its `swift` and `megatron` launchers.

Source: modelscope/ms-swift @3602360a, `swift/arguments/` and
`swift/megatron/arguments/megatron_args.py`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    lookup_shape,
)
from rehearsal.simulator.planning.libraries.families.deepspeed import get_hpz_size
from rehearsal.simulator.planning.libraries.families.huggingface import (
    DDP_SUPPORT,
    FSDP_SUPPORT,
    SYNC_EACH_BATCH_FLAG,
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.families.megatron import (
    MEGATRON_MOMENT_OPTIONS,
    MEGATRON_SHARDING_BY_ZERO_STAGE,
    MEGATRON_SUPPORT,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    PlanSections,
)
from rehearsal.simulator.planning.libraries.megatron_fields import (
    MEGATRON_CORE_SUPPORT,
    list_field_defaults,
    spell_megatron_fields,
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
from rehearsal.simulator.planning.libraries.tools.hf_trainer import (
    DDP,
    DEEPSPEED,
    FSDP,
    TRAINER_FLAGS,
)
from rehearsal.simulator.planning.libraries.tools.trl import TRL_OPTIONS, spell_vllm_mode
from rehearsal.simulator.planning.libraries.trainer_backends import (
    DEEPSPEED_FILE,
    OPTIMIZER_OFFLOAD,
    TRAINER_DEEPSPEED_SUPPORT,
    default_lora_dropout,
    default_to_flash_attention,
    default_to_padding,
    default_to_reentrant,
    list_trainer_backends,
    spell_4_bit_storage,
)

_OPTIONS = OptionNames(
    "--{name} {value}",
    {
        **TRL_OPTIONS.names,
        "model.name": ("model", "model_id_or_path"),
        "model.lora_rank": "lora_rank",
        "model.quantization": "quant_bits",
        "parallelism.context": "sequence_parallel_size",
        "parallelism.shard": "zero_hpz_partition_size",
        "parallelism.tensor": "deepspeed_autotp_size",
        "batch.padding=none": "padding_free",
        "training.attention_kernel": "attn_impl",
        "rollout.cuda_graph=false": "vllm_enforce_eager",
        "rollout.max_sequences": "vllm_max_num_seqs",
        "rollout.max_context_length": "vllm_max_model_len",
        "rollout.quantization": "vllm_quantization",
        "rollout.sleep": "sleep_level",
        "rollout.offload=weights": "offload_model",
        "rollout.offload=optimizer": "offload_optimizer",
        "method": ("tuner_type", "train_type", "sft_type"),
        "asynchronous": "async_generate",
        "dynamic_sampling": "dynamic_sample",
        "engine_dp_size": "vllm_data_parallel_size",
        "engine_pp_size": "vllm_pipeline_parallel_size",
        "engine_has_ep": "vllm_enable_expert_parallel",
        "prompt_limit": "max_length",
        "turns": "max_turns",
    },
)
_GRPO_DEFAULTS = {
    "rollout.samples_per_prompt": 8,
    "rollout.max_response_length": 512,
    "rollout.tensor": 1,
    "rollout.memory_fraction": 0.9,
    "kl_coefficient": 0.04,
}
MEGATRON_DEFAULTS = {
    "micro_batch_size": 1,
    "global_batch_size": 16,
    "recompute_granularity": "selective",
    "use_distributed_optimizer": True,
    "expert_tensor_parallel_size": 1,
    "moe_grouped_gemm": True,
    "moe_token_dispatcher_type": "alltoall",
    "padding_free": True,
    "attention_backend": "flash",
    "cross_entropy_loss_fusion": True,
}
"""The defaults of the `megatron` launcher, whose other options are Megatron-LM's."""
_flag = _OPTIONS.format


def _default_fused_loss(values: SectionValues) -> bool | None:
    """Return False with sequence parallelism, under which its trainer bypasses Liger's loss."""
    has_liger = values["model"]["kernels"] == "liger"
    return False if has_liger and values["parallelism"]["context"] > 1 else None


def _list_megatron_job_defaults(_: Tool, values: SectionValues) -> LibraryDefaults:
    shape = lookup_shape(values) if values["model"]["lora_rank"] else None
    return {
        **list_field_defaults(MEGATRON_DEFAULTS, values),
        **default_to_padding(values, "none"),
        **default_to_flash_attention(values),
        # The experts are linear layers in Megatron-Core.
        "model.lora_targets": ("all", "experts") if shape and shape.experts else None,
    }


def _spell_deepspeed(plan: PlanSections) -> str:
    """Return the included DeepSpeed config of a layout, or the keys of one that it lacks."""
    stage = plan.parallelism.zero
    training = plan.training
    if training.offload_parameters or (training.offload and stage == 2):
        return f"--deepspeed zero{stage}_offload"
    if not training.offload:
        return f"--deepspeed zero{stage}"
    return join_options(
        "--deepspeed CONFIG", DEEPSPEED_FILE.format("parallelism.zero", stage), OPTIMIZER_OFFLOAD
    )


def _spell_quantization(plan: PlanSections) -> str:
    return join_options(
        "--quant_method bnb", _flag("model.quantization", 4), spell_4_bit_storage(plan)
    )


def _format_megatron_field(field: str, value: object) -> str:
    text = " ".join(value) if isinstance(value, tuple) else str(value)
    return f"--{field} {text if isinstance(value, str) else text.lower()}"


def _spell_megatron_sharding(plan: PlanSections) -> str:
    stage = plan.parallelism.zero
    (strategy,) = MEGATRON_SHARDING_BY_ZERO_STAGE[stage]
    fsdp = ("--use_megatron_fsdp true", f"--data_parallel_sharding_strategy {strategy}")
    return join_options(
        _format_megatron_field("use_distributed_optimizer", stage > 0), *(fsdp if stage > 1 else ())
    )


_MODEL_FLAGS = {
    "model.lora_rank": join_options(_flag("method", "lora"), _flag("model.lora_rank")),
    **TRAINER_OPTIONS.spell("model.sequence_length"),
}
_COMMON = Backend(
    defaults={
        "model.fused_loss": _default_fused_loss,
        "model.lora_dropout": default_lora_dropout,
        **default_to_reentrant(),
    },
    memory_options={
        **TRAINER_FLAGS,
        **_MODEL_FLAGS,
        **_OPTIONS.spell("parallelism.context"),
        "model.attention": _flag("training.attention_kernel", "flash_attn"),
        "model.quantization": _spell_quantization,
        "training.precision": {"bf16": "--torch_dtype bfloat16", "fp16": "--torch_dtype float16"},
    },
    job_defaults=lambda _, values: (
        default_to_padding(values, "longest") if "rollout" in values else {}
    ),
    rl_defaults=RESIDENT_DEFAULTS,
    rl_memory_options={
        "model.quantization": None,
        "rollout.gpus": spell_vllm_mode,
        **_OPTIONS.spell(
            *("rollout.tensor", "rollout.memory_fraction"),
            *("rollout.max_response_length", "rollout.max_context_length"),
        ),
        "rollout.sleep": _OPTIONS.format("rollout.sleep", 1),
        "rollout.offload": {
            "weights": _OPTIONS.format("rollout.offload=weights", "true"),
            "optimizer": _OPTIONS.format("rollout.offload=optimizer", "true"),
        },
    },
)
_DDP = replace(
    DDP,
    defaults=default_to_reentrant(
        lambda values: values["cluster"]["nodes"] * values["cluster"]["gpus_per_node"] == 1
    ),
    support=replace(
        DDP_SUPPORT, features=("context",), context_methods=("ulysses",), sharded_scans=("delta",)
    ),
)
_FSDP = replace(
    FSDP,
    support=replace(
        FSDP_SUPPORT,
        zero_stages=(3,),
        features=("context", "reshard"),
        context_methods=("ulysses",),
        sharded_scans=("delta",),
    ),
    memory_options={
        "parallelism.reshard": "fsdp_config.reshard_after_forward: true (FSDP config)",
        "parallelism.recompute": {
            "full": "fsdp_config.activation_checkpointing: true (FSDP config)",
            "none": join_options(
                "fsdp_config.activation_checkpointing: false (FSDP config)",
                TRAINER_OPTIONS.format("parallelism.recompute", "false"),
            ),
        },
        "parallelism.reduce_each": lambda _: SYNC_EACH_BATCH_FLAG,
    },
)
_DEEPSPEED = replace(
    DEEPSPEED,
    support=replace(TRAINER_DEEPSPEED_SUPPORT, sharded_scans=("delta",)),
    memory_options={
        **dict.fromkeys(("training.library", "parallelism.zero"), _spell_deepspeed),
        **dict.fromkeys(("training.offload", "training.offload_parameters"), _spell_deepspeed),
        **_OPTIONS.spell("parallelism.tensor"),
        "parallelism.shard": lambda plan: _flag("parallelism.shard", get_hpz_size(plan)),
    },
)
_MEGATRON_FLAGS: dict[str, Spelling] = {
    **spell_megatron_fields(_format_megatron_field),
    **_MODEL_FLAGS,
    "batch.micro": "--micro_batch_size {value}",
    "parallelism.zero": _spell_megatron_sharding,
    "model.attention": "--attention_backend flash",
    "training.optimizer": {
        "adam-bf16": join_options(
            "--use_precision_aware_optimizer true",
            *(f"--{name.replace('-', '_')} bf16" for name in MEGATRON_MOMENT_OPTIONS),
        )
    },
}
_MEGATRON = Backend(
    support=replace(MEGATRON_SUPPORT, features=(*MEGATRON_CORE_SUPPORT.features, "async_tensor")),
    job_defaults=_list_megatron_job_defaults,
    memory_options=_MEGATRON_FLAGS,
    rl_defaults=RESIDENT_DEFAULTS,
    rl_memory_options={**_MEGATRON_FLAGS, **_COMMON.rl_memory_options},
)
SWIFT = Tool(
    name="ms-swift",
    version="3602360a",
    rl=RlTraits(serializes_batch=False, serves_whole_context=True),
    backends={
        **list_trainer_backends(_COMMON, ddp=_DDP, fsdp=_FSDP, deepspeed=_DEEPSPEED),
        "megatron-lm": _MEGATRON,
    },
    option_names=_OPTIONS,
    option_defaults={_OPTIONS[key]: value for key, value in _GRPO_DEFAULTS.items()},
    evaluates_with_liger_loss=True,
    host_loading="--device_map cpu",  # under FSDP, `get_default_device_map` gives none
    finetuning=FinetuningDefaults(
        owner="ms-swift",
        is_config_driven=True,
        has_fixed_option_names=True,
        micro_batch_size=1,
        evaluation_batch_size=1,
        evaluation_conditions=(("split_dataset_ratio", "val_dataset", "cached_val_dataset"),),
        global_batch_size=16,
        has_checkpointing=True,
        likely_precision="bf16",
        loads_16_bit=True,
        freezes_vision=True,
        has_lora=True,
        lora_rank=8,
        lora_targets="all",
        has_double_quantization=True,
        has_deepspeed_presets=True,
        device_map_launcher="swift",
    ),
)
TOOLS = (SWIFT,)
