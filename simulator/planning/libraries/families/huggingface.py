"""The Trainer of Hugging Face transformers under accelerate, and Unsloth, which patches it.

Source: transformers 4.57, `trainer.py`; TRL 1.20 for the options of its scripts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from rehearsal.models.fine_tuning.quantization import BITSANDBYTES_FORMATS
from rehearsal.models.model import Model
from rehearsal.models.transformer_layers.hf_tensor_parallel import find_tp_plan
from rehearsal.simulator.planning.libraries.computed_defaults import (
    RL_OBJECTIVES,
    LibraryDefaults,
    SectionValues,
    compute_dtype,
    is_transformer,
    transformers_attention,
    uses_tensor_parallelism,
)
from rehearsal.simulator.planning.libraries.families.pytorch import (
    DDP_BUCKET_BYTES,
    DDP_DEFAULTS,
    FSDP_DEFAULTS,
    TORCH_DEFAULTS,
    parameter_dtype,
)
from rehearsal.simulator.planning.libraries.layout_rules import (
    FSDP_WITH_INT8,
    SHARD_GROUP_SPLITS_CP,
    ZERO_2_WITH_OTHER_PARALLELISM,
    find_weight_format,
    splits_kv_head,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
)
from rehearsal.simulator.planning.libraries.memory_options import MemoryOptions, Spelling
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_setup.model_builder import (
    build_model,
)
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.topologies.hardware import FULL_PRECISIONS

_UNSLOTH_MIN_OFFLOADED_LENGTH = 512


def _default_loss_parallel(values: SectionValues) -> bool | None:
    """Return False with TP, as Hugging Face all-gathers the `lm_head` output; else None."""
    return False if uses_tensor_parallelism(values) else None


def _may_load_fp32(values: SectionValues) -> bool:
    """Return whether the parameters' dtype is fp32 or still unset."""
    return parameter_dtype(values) in {None, "fp32"}


def _default_ddp_kernels(values: SectionValues) -> str:
    """Select the kernels with fp32 residuals and norms, if autocast runs an fp32 model."""
    has_autocast = values["training"]["precision"] not in FULL_PRECISIONS
    return "huggingface-autocast" if has_autocast and _may_load_fp32(values) else "huggingface"


def _without_fsdp(value: object, otherwise: object = None) -> Callable[[SectionValues], object]:
    """Return a default that applies only if TP spans all GPUs, so that autocast replaces FSDP."""

    def default(values: SectionValues) -> object:
        num_devices = values["cluster"]["nodes"] * values["cluster"]["gpus_per_node"]
        is_tp_only = 1 < values["parallelism"]["tensor"] == num_devices
        # Without master weights, the model is loaded in 16 bits and needs no autocast.
        is_fp32 = values["training"]["master_weights"] and _may_load_fp32(values)
        return value if is_tp_only and is_fp32 else otherwise

    return default


def _rl_stops_recompute(values: SectionValues) -> bool | None:
    """Return True for RL trainers under FSDP1, which pass `use_reentrant=False`; otherwise None."""
    parallelism = values["parallelism"]
    is_standard = parallelism["gather"] != "weight" and not parallelism["recompute_early"]
    is_rl = values["training"]["objective"] in RL_OBJECTIVES
    return (is_rl and is_standard and parallelism["fsdp_version"] == 1) or None


def _unsloth_offloads_checkpoints(values: SectionValues) -> bool | None:
    """Return True where `use_gradient_checkpointing="unsloth"` offloads, otherwise None.

    Source: unslothai/unsloth @015bdef0, `models/_utils.py`, `apply_unsloth_gradient_checkpointing`.
    """
    model = ModelSection.model_construct(**values["model"])
    if values["parallelism"]["recompute"] != "full" or not is_transformer(model):
        return None
    return build_model(model).tokens_per_sample >= _UNSLOTH_MIN_OFFLOADED_LENGTH or None


def _shards_windowed_attention(plan: PlanSections, layout: ParallelismSection) -> bool:
    if layout.context == 1 or layout.context_method == "ulysses":
        return False
    shape = build_model(plan.model).shape
    return shape is not None and shape.has_window


CP_WITH_WINDOWS = LayoutConflict(
    "context",
    "context parallelism of sliding-window or sparse attention",  # accelerate drops every mask
    "remove the key",
    _shards_windowed_attention,
)


def _lacks_tp_plan(model: Model) -> bool:
    return model.shape is not None and find_tp_plan(model) is None


def _splits_kv_head(model: Model, tp_size: int) -> bool:
    tp_plan = find_tp_plan(model)
    return tp_plan is not None and tp_plan.attention == "sharded" and splits_kv_head(model, tp_size)


_HF_DDP_5: LibraryDefaults = {
    **TORCH_DEFAULTS,
    "model.attention": transformers_attention,
    "training.master_weights": False,
    "training.gradient_precision": parameter_dtype,
    "training.gradient_buffers": lambda values: parameter_dtype(values) or compute_dtype(values),
    "model.kernels": "huggingface",
    "synchronization.bucket": DDP_BUCKET_BYTES,
}

SYNC_EACH_BATCH = '{"gradient_accumulation_kwargs": {"sync_each_batch": true}}'
"""The accelerator config with which FSDP reduce-scatters gradients after every micro-batch."""
TRAINER_OPTIONS = OptionNames(
    "--{name} {value}",
    {
        "model.name": "model_name_or_path",
        "model.sequence_length": "max_length",
        "model.kernels=liger": "use_liger_kernel",
        "model.kernels=compiled": "torch_compile",
        "model.lora_rank": "lora_r",
        "model.lora_targets": "lora_target_modules",
        "model.task": "lora_task_type",
        "model.quantization=nf4": "load_in_4bit",
        "model.quantization=int8": "load_in_8bit",
        "model.double_quantization": "use_bnb_nested_quant",
        "batch.micro": "per_device_train_batch_size",
        "batch.evaluation": "per_device_eval_batch_size",
        "batch.padding=packed": "packing",
        "batch.padding=none": "padding_free",
        "parallelism.recompute": "gradient_checkpointing",
        "parallelism.reduce_each": "accelerator_config",
        "training.attention_kernel": "attn_implementation",
        "training.offload_activations": "activation_offloading",
        "training.optimizer": "optim",
        "training.reference_model=precomputed": "precompute_ref_log_probs",
        "run.steps": "max_steps",
        "accumulation_steps": "gradient_accumulation_steps",
        "lora": "use_peft",
        "4_bit_storage": "bnb_4bit_quant_storage",
        "4_bit_format": "bnb_4bit_quant_type",
    },
)
"""The fields of `TrainingArguments`, and of the configs that TRL's scripts add to them."""

ACCELERATE_OPTIONS = OptionNames(
    "{name}: {value}",
    {
        "parallelism.fsdp_version": "fsdp_version",
        "parallelism.zero": "fsdp_sharding_strategy",
        "parallelism.reshard": "fsdp_reshard_after_forward",
        "parallelism.recompute": "fsdp_activation_checkpointing",
        "training.offload_parameters": "fsdp_offload_params",
        "parallelism.data": "parallelism_config_dp_replicate_size",
        "parallelism.shard": "parallelism_config_dp_shard_size",
        "parallelism.tensor": "parallelism_config_tp_size",
        "parallelism.context": "parallelism_config_cp_size",
        "parallelism.context_method": "parallelism_config_cp_comm_strategy",
        "wrap_policy": "fsdp_auto_wrap_policy",
        "ulysses_size": "parallelism_config_sp_size",
        "backend": "distributed_type",
    },
)

_flag = TRAINER_OPTIONS.format
_setting = ACCELERATE_OPTIONS.format
SYNC_EACH_BATCH_FLAG = _flag("parallelism.reduce_each", f"'{SYNC_EACH_BATCH}'")
LORA_FLAGS = (
    f"{_flag('lora', 'true')} {_flag('model.lora_rank')}"
    f" {_flag('model.lora_targets', 'all-linear')}"
)
TRAINER_MEMORY_OPTIONS: Mapping[str, Spelling] = {
    "batch.micro": f"{_flag('batch.micro')} {_flag('accumulation_steps', '{accumulation}')}",
    "batch.evaluation": _flag("batch.evaluation"),
    "parallelism.recompute": TRAINER_OPTIONS.spell_checkpointing(),
    "model.attention": _flag("training.attention_kernel", "flash_attention_2"),
    "model.kernels": _flag("model.kernels=liger", "true"),
    "model.lora_rank": LORA_FLAGS,
    "model.quantization": _flag("model.quantization=nf4", "true"),
    "model.sequence_length": _flag("model.sequence_length"),
    "training.offload_activations": _flag("training.offload_activations", "true"),
    "training.precision": dict.fromkeys(("bf16", "fp16"), "--{value} true"),
    "training.reference_model": {
        "precomputed": _flag("training.reference_model=precomputed", "true")
    },
}


def spell_8_bit_adam(options: OptionNames) -> dict[str, Spelling]:
    """Return the spelling of bitsandbytes' Adam, which does not take sharded DTensors."""
    key = "training.optimizer"
    return {key: {"adam-8bit": options.format(key, "adamw_bnb_8bit")}}


ADAM_8_BIT = spell_8_bit_adam(TRAINER_OPTIONS)
_DDP_OPTIONS = MemoryOptions({**TRAINER_MEMORY_OPTIONS, **ADAM_8_BIT}, ("hf-fsdp", "deepspeed"))
_FSDP_OPTIONS = MemoryOptions(
    {
        **TRAINER_MEMORY_OPTIONS,
        "training.library": _setting("backend", "FSDP"),
        "parallelism.zero": {3: _setting("parallelism.reshard", "true")},
        "parallelism.reshard": _setting("parallelism.reshard", "true"),
        "parallelism.shard": _setting("parallelism.data", "{shard_groups}"),
        "parallelism.reduce_each": lambda _: SYNC_EACH_BATCH_FLAG,
        "parallelism.tensor": _setting("parallelism.tensor"),
        "parallelism.context": _setting("parallelism.context"),
        "training.offload_parameters": _setting("training.offload_parameters", "true"),
    },
    ("deepspeed",),
)
_UNSLOTH_OPTIONS = MemoryOptions(
    {
        **ADAM_8_BIT,
        **{key: TRAINER_MEMORY_OPTIONS[key] for key in ("batch.micro", "batch.evaluation")},
        "parallelism.recompute": {"full": 'use_gradient_checkpointing="unsloth"'},
        "training.offload_activations": 'use_gradient_checkpointing="unsloth"',
        "model.lora_rank": "get_peft_model(r={value})",
        "model.quantization": "load_in_4bit=True",
        "model.sequence_length": "max_seq_length={value}",
    },
    _DDP_OPTIONS.alternatives,
)
DDP_SUPPORT = LibrarySupport(
    version="accelerate 1.16.0, transformers 5.27.1",
    source="accelerate/: parallelism_config.py, utils/dataclasses.py;"
    " transformers/training_args.py",
    zero_stages=(0,),
    spreads_layers=True,  # `device_map`
)
FSDP_SUPPORT = replace(
    DDP_SUPPORT,
    zero_stages=(2, 3),
    spreads_layers=False,
    features=("tensor", "context", "shard", "reshard"),
    conflicts=(
        ZERO_2_WITH_OTHER_PARALLELISM,
        SHARD_GROUP_SPLITS_CP,
        FSDP_WITH_INT8,
        CP_WITH_WINDOWS,
        LayoutConflict(
            "tensor",
            "tensor parallelism of this architecture, which has no working TP plan in Transformers",
            "remove the key",
            lambda plan, layout: layout.tensor > 1 and _lacks_tp_plan(build_model(plan.model)),
        ),
        LayoutConflict(
            "tensor",
            "tensor parallelism of bitsandbytes' weights",  # a DTensor lacks their scales
            "remove the key",
            lambda plan, layout: (
                layout.tensor > 1 and find_weight_format(plan) in BITSANDBYTES_FORMATS
            ),
        ),
        LayoutConflict(
            "tensor",
            "more tensor-parallel ranks than key-value heads",
            "lower tensor",
            lambda plan, layout: _splits_kv_head(build_model(plan.model), layout.tensor),
        ),
        LayoutConflict(
            "shard",
            "replicating over all data-parallel ranks under FSDP",
            "use a shard group larger than parallelism.context",
            lambda _, layout: layout.data > 1 and layout.shard == layout.context,
        ),
    ),
)
_EXPORT_FORMATS = ("accelerate", "transformers")

LIBRARIES = (
    Library(
        name="hf-ddp",
        defaults={
            **DDP_DEFAULTS,
            "training.foreach": None,  # the Trainer asks for the fused kernel
            "model.kernels": _default_ddp_kernels,
            "model.attention": transformers_attention,
        },
        # Transformers 4 has one module per expert.
        traits=Traits(
            runs_hf_trainer=True,
            has_small_first_bucket=True,
            grouped_gemm="loop",
            prefers_cudnn_attention=True,
        ),
        support=DDP_SUPPORT,
        option_names=(TRAINER_OPTIONS,),
        memory_options=_DDP_OPTIONS,
        lora_library="hf-ddp-5",
        export_formats=_EXPORT_FORMATS,
    ),
    Library(
        name="hf-ddp-5",
        defaults=_HF_DDP_5,
        traits=Traits(
            runs_hf_trainer=True,
            has_small_first_bucket=True,
            stacks_experts=True,
            enables_input_grads=True,
            prefers_cudnn_attention=True,
        ),
        support=DDP_SUPPORT,
        option_names=(TRAINER_OPTIONS,),
        memory_options=_DDP_OPTIONS,
        export_formats=_EXPORT_FORMATS,
    ),
    Library(
        name="unsloth",
        defaults={
            **_HF_DDP_5,
            "model.attention": "flash",
            "model.kernels": "unsloth",
            "parallelism.recompute": "full",
            "training.offload_activations": _unsloth_offloads_checkpoints,
        },
        traits=Traits(
            attention_kernel="flash-2",  # or the same kernel in xFormers
            stacks_experts=True,
        ),
        support=replace(
            DDP_SUPPORT, version="Unsloth (015bdef0)", source="unsloth/models/llama.py"
        ),
        memory_options=_UNSLOTH_OPTIONS,
        export_formats=("accelerate",),
    ),
    Library(
        name="hf-fsdp",
        defaults={
            **FSDP_DEFAULTS,
            "model.kernels": _without_fsdp("huggingface-autocast", otherwise="huggingface"),
            "training.parameter_precision": _without_fsdp("fp32"),
            "training.gradient_precision": _without_fsdp("fp32"),
            "training.autocast": _without_fsdp(value=True),
            "model.attention": transformers_attention,
            "parallelism.context_method": "all-gather",  # accelerate's `cp_comm_strategy`
            # The Trainer defers the reduction, but most RL tools have their own loop.
            "parallelism.reduce_each": lambda values: (
                values["training"]["objective"] in RL_OBJECTIVES
            ),
            "parallelism.recompute_stops": _rl_stops_recompute,
            "training.loss_parallel": _default_loss_parallel,
            "training.offload_parameters": lambda values: (  # FSDP offloads all states or none
                (values["training"]["offload"] and values["parallelism"]["zero"] == 3) or None
            ),
        },
        traits=Traits(
            runs_hf_trainer=True,
            casts_parameters=True,
            gathers_whole_reference=True,
            stacks_experts=True,
            enables_input_grads=True,
            prefers_cudnn_attention=True,
        ),
        support=replace(FSDP_SUPPORT, extensions=("context_method=ulysses",)),  # as RL code adds
        option_names=(TRAINER_OPTIONS, ACCELERATE_OPTIONS),
        memory_options=_FSDP_OPTIONS,
        export_formats=_EXPORT_FORMATS,
    ),
)
