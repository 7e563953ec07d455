"""The Trainer of Hugging Face transformers under accelerate, and Unsloth, which patches it.

Source: transformers 4.57, `trainer.py`; TRL 1.20 for the options of its scripts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    compute_dtype,
    is_transformer,
    transformers_attention,
    uses_tensor_parallelism,
)
from rehearsal.simulator.planning.libraries.families.pytorch import (
    DDP_DEFAULTS,
    FSDP_DEFAULTS,
    TORCH_DEFAULTS,
)
from rehearsal.simulator.planning.libraries.layout_rules import (
    SHARD_GROUP_SPLITS_CP,
    ZERO_2_WITH_OTHER_PARALLELISM,
    has_experts,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
)
from rehearsal.simulator.planning.libraries.memory_options import (
    MemoryOptions,
    Spelling,
)
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_builder import build_model
from rehearsal.simulator.planning.tables.model import ModelSection

_UNSLOTH_MIN_OFFLOADED_LENGTH = 512


def _default_loss_parallel(values: SectionValues) -> bool | None:
    """Return False with TP, as Hugging Face all-gathers the `lm_head` output; else None."""
    return False if uses_tensor_parallelism(values) else None


def _without_fsdp(value: object, otherwise: object = None) -> Callable[[SectionValues], object]:
    """Return a default that applies only if TP spans all GPUs, so that autocast replaces FSDP."""

    def default(values: SectionValues) -> object:
        num_devices = values["cluster"]["nodes"] * values["cluster"]["devices_per_node"]
        return value if 1 < values["parallelism"]["tensor"] == num_devices else otherwise

    return default


def _unsloth_offloads_checkpoints(values: SectionValues) -> bool | None:
    """Return True where `use_gradient_checkpointing="unsloth"` offloads, otherwise None.

    Source: unslothai/unsloth @015bdef0, `models/_utils.py`, `apply_unsloth_gradient_checkpointing`.
    """
    model = ModelSection.model_construct(**values["model"])
    if values["parallelism"]["recompute"] != "full" or not is_transformer(model):
        return None
    return build_model(model).tokens_per_sample >= _UNSLOTH_MIN_OFFLOADED_LENGTH or None


def _format_trainer_precision(plan: PlanSections) -> str:
    return f"--{plan.training.precision} true"


_HF_DDP_5: LibraryDefaults = {
    **TORCH_DEFAULTS,
    "model.attention": transformers_attention,
    "training.master_weights": False,
    "training.gradient_buffers": compute_dtype,
    "model.kernels": "huggingface",
    "synchronization.bucket": 26.2e6,
}
TRAINER_OPTIONS: Mapping[str, Spelling] = {
    "batch.micro": "--per_device_train_batch_size {value}"
    " --gradient_accumulation_steps {accumulation}",
    "parallelism.recompute": {"full": "--gradient_checkpointing true"},
    "model.attention": "--attn_implementation flash_attention_2",
    "model.kernels": "--use_liger_kernel true",
    "model.adapter_rank": "--use_peft true --lora_r {value} --lora_target_modules all-linear",
    "model.quantization": "--load_in_4bit true",
    "model.sequence_length": "--max_length {value}",
    "training.offload_activations": "--activation_offloading true",
    "training.optimizer": {"adam-8bit": "--optim adamw_bnb_8bit"},
    "training.precision": _format_trainer_precision,
    "training.reference_model": {"precomputed": "--precompute_ref_log_probs true"},
}
_DDP_OPTIONS = MemoryOptions(TRAINER_OPTIONS, ("hf-fsdp", "deepspeed"))
_FSDP_OPTIONS = MemoryOptions(
    {
        # bitsandbytes' optimizers do not take DTensors.
        **{key: TRAINER_OPTIONS[key] for key in TRAINER_OPTIONS if key != "training.optimizer"},
        "training.library": "distributed_type: FSDP",
        "parallelism.zero": {3: "fsdp_reshard_after_forward: true"},
        "parallelism.reshard": "fsdp_reshard_after_forward: true",
        "parallelism.shard": "parallelism_config_dp_replicate_size: 1",
        "parallelism.reduce_each": "--accelerator_config"
        """ '{{"gradient_accumulation_kwargs": {{"sync_each_batch": true}}}}'""",
        "parallelism.tensor": "parallelism_config_tp_size: {value}",
        "parallelism.context": "parallelism_config_cp_size: {value}",
        "training.offload_parameters": "fsdp_offload_params: true",
    },
    ("deepspeed",),
)
_UNSLOTH_OPTIONS = MemoryOptions(
    {
        **{key: TRAINER_OPTIONS[key] for key in ("batch.micro", "training.optimizer")},
        "parallelism.recompute": {"full": 'use_gradient_checkpointing="unsloth"'},
        "training.offload_activations": 'use_gradient_checkpointing="unsloth"',
        "model.adapter_rank": "get_peft_model(r={value})",
        "model.quantization": "load_in_4bit=True",
        "model.sequence_length": "max_seq_length={value}",
    },
    _DDP_OPTIONS.alternatives,
)
_SUPPORT = LibrarySupport(
    version="accelerate 1.16.0, transformers 5.27.1",
    source="accelerate/: parallelism_config.py, utils/dataclasses.py;"
    " transformers/training_args.py",
    zero_stages=(0,),
)
_FSDP_SUPPORT = replace(
    _SUPPORT,
    zero_stages=(2, 3),
    features=("tensor", "context", "shard", "reshard"),
    conflicts=(
        ZERO_2_WITH_OTHER_PARALLELISM,
        SHARD_GROUP_SPLITS_CP,
        LayoutConflict(
            "tensor",
            "tensor parallelism of MoE layers, whose experts Transformers replicates",
            "remove the key",
            lambda plan, layout: layout.tensor > 1 and has_experts(plan),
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
            "model.kernels": "huggingface-autocast",
            "model.attention": transformers_attention,
        },
        # Transformers 4 has one module per expert.
        traits=Traits(runs_hf_trainer=True, has_small_first_bucket=True, grouped_gemm="loop"),
        support=_SUPPORT,
        memory_options=_DDP_OPTIONS,
        export_formats=_EXPORT_FORMATS,
    ),
    Library(
        name="hf-ddp-5",
        defaults=_HF_DDP_5,
        traits=Traits(
            runs_hf_trainer=True,
            has_small_first_bucket=True,
            stacks_experts=True,
            prefers_cudnn_attention=True,
        ),
        support=_SUPPORT,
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
        traits=Traits(attention_kernel="flash-2"),  # or the same kernel in xFormers
        support=replace(_SUPPORT, version="Unsloth (015bdef0)", source="unsloth/models/llama.py"),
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
            "parallelism.reduce_each": False,
            "training.loss_parallel": _default_loss_parallel,
        },
        traits=Traits(runs_hf_trainer=True, casts_parameters=True, gathers_whole_reference=True),
        support=_FSDP_SUPPORT,
        memory_options=_FSDP_OPTIONS,
        export_formats=_EXPORT_FORMATS,
    ),
)
