"""DeepSpeed: under Hugging Face models, or as Megatron-DeepSpeed with TP or a pipeline.

Source: DeepSpeed, `runtime/zero/config.py`. Megatron-DeepSpeed uses the fused norms of apex
(`megatron/model/__init__.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from rehearsal.models.transformer_layers.transformer_shape import HF_MODULE_KERNELS
from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    compute_dtype,
    is_transformer,
    lookup_shape,
    transformers_attention,
    uses_tensor_parallelism,
)
from rehearsal.simulator.planning.libraries.families.huggingface import TRAINER_MEMORY_OPTIONS
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS
from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_DEFAULTS
from rehearsal.simulator.planning.libraries.layout_rules import (
    ZERO_WITH_PIPELINE,
    is_model_parallel,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
    is_hybrid_sharded,
)
from rehearsal.simulator.planning.libraries.memory_options import MemoryOptions
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.record import Library, Successor
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.model import ModelSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.units import parse_quantity


def _deepspeed_attention(values: SectionValues) -> str | None:
    """Return transformers' attention default if the job is taken to run its code, else None."""
    model = values["model"]
    if model["kernels"] not in HF_MODULE_KERNELS:
        return None
    if model["file"]:
        return transformers_attention(values)
    # A name does not say whose code runs. Any code gives SDPA a mask for a window, but need not
    # do so for plain causal attention.
    shape = lookup_shape(values)
    return transformers_attention(values) if shape and shape.has_window else None


def _deepspeed_kernels(values: SectionValues) -> str:
    """Select Megatron-DeepSpeed's kernels with TP, unless a tool runs Hugging Face's."""
    is_megatron = uses_tensor_parallelism(values) and not values["training"]["tool"]
    return "fused-norm" if is_megatron else "huggingface"


def _default_loss_parallel(values: SectionValues) -> bool | None:
    """Return False for a tool's AutoTP, whose model computes the loss from all logits."""
    return False if uses_tensor_parallelism(values) and values["training"]["tool"] else None


def _is_fp16(values: SectionValues) -> bool | None:
    """Return True if training is in fp16, otherwise None (no default)."""
    return values["training"]["precision"] == "fp16" or None


def _default_unless_fp16(value: str) -> Callable[[SectionValues], str | None]:
    """Return a default-value function that gives `value`, or None when training in fp16."""
    return lambda values: None if _is_fp16(values) else value


def _bf16_optimizer_zero_stage(values: SectionValues) -> int | None:
    """Return 1 if DeepSpeed shards the optimizer state although ZeRO is off, otherwise None.

    bf16 with fp32 gradient accumulation selects `BF16_Optimizer`, which always
    partitions the master weights and their state over the data-parallel ranks.

    Source: DeepSpeed, `runtime/bf16_optimizer.py`, `_setup_for_real_optimizer`.
    """
    dtypes = values["training"]["precision"], values["training"]["gradient_precision"]
    return 1 if dtypes == ("bf16", "fp32") and values["parallelism"]["zero"] == 0 else None


def _default_bucket_bytes(values: SectionValues) -> float:
    """Return the size of the 500 million gradients of `reduce_bucket_size`."""
    dtype_bytes = 4 if values["training"]["gradient_precision"] == "fp32" else 2
    return dtype_bytes * parse_quantity("500 MB", "B")


_DEEPSPEED: LibraryDefaults = {
    **TORCH_DEFAULTS,
    "model.kernels": _deepspeed_kernels,
    "model.attention": _deepspeed_attention,
    "training.loss_parallel": _default_loss_parallel,
    "training.gradient_copies": True,
    "synchronization.bucket": _default_bucket_bytes,
}
_DEEPSPEED_ALL_REDUCE: LibraryDefaults = {
    **_DEEPSPEED,
    "parallelism.sum_whole": True,
    "synchronization.overlap": False,
}
_DEEPSPEED_BY_ZERO_STAGE: Mapping[int, LibraryDefaults] = {
    0: {
        **_DEEPSPEED,
        "training.gradient_copies": False,
        "synchronization.overlap": False,  # it all-reduces after the backward pass
    },
    1: {"parallelism.zero": 1, **_DEEPSPEED_ALL_REDUCE},
    2: _DEEPSPEED_ALL_REDUCE,
    3: {
        **_DEEPSPEED,
        "training.parameter_precision": compute_dtype,
        "parallelism.gather": "weight",
    },
}
"""DeepSpeed defaults by ZeRO stage."""
_ZERO3_MAX_PREFETCH_NUMEL = 50_000_000
"""Parameters that ZeRO-3 prefetches. Larger weights are not prefetched."""
_DEEPSPEED_PIPELINE: LibraryDefaults = {
    "training.framework": "megatron",
    "training.gradient_precision": _default_unless_fp16("fp32"),
    "training.gradient_buffers": _default_unless_fp16("bf16"),
    "training.gradient_copies": _is_fp16,
    "model.kernels": "fused-norm",
    "parallelism.zero": 1,
    "parallelism.sum_whole": True,
    "parallelism.scatter_sends": True,
    "synchronization.overlap": False,
}


def _select_defaults(sections: Mapping[str, Any]) -> LibraryDefaults:
    """Return DeepSpeed's defaults, which depend on the pipeline and the ZeRO stage."""
    parallelism = sections.get("parallelism")
    if not isinstance(parallelism, ParallelismSection):
        return _DEEPSPEED_BY_ZERO_STAGE[1]
    if parallelism.pipeline > 1:
        return _DEEPSPEED_PIPELINE
    defaults = _DEEPSPEED_BY_ZERO_STAGE[
        parallelism.zero
        if "zero" in parallelism.model_fields_set
        else _default_zero_stage(sections)
    ]
    if (
        defaults is _DEEPSPEED_BY_ZERO_STAGE[3]
        and _last_weight_numel(sections.get("model")) > _ZERO3_MAX_PREFETCH_NUMEL
    ):
        return {**defaults, "parallelism.prefetch": 0}
    return defaults


def _default_zero_stage(sections: Mapping[str, Any]) -> int:
    """Return ZeRO stage 1, or 0 with 1-bit Adam, which needs unsharded gradients."""
    synchronization = sections.get("synchronization")
    return 0 if getattr(synchronization, "compression", None) == "one-bit" else 1


def _last_weight_numel(model: object) -> float:
    """Return the number of parameters in the last weight matrix of a transformer block.

    Returns 0 if the model is not a valid transformer, or if LoRA trains nothing in the block.
    """
    if not isinstance(model, ModelSection) or not is_transformer(model):
        return 0
    blocks = (layer for layer in build_model(model).layers if layer.role == "block")
    operators = next((block.operators for block in blocks if block.parameters), ())
    numels = [op.parameters for op in operators]
    min_matrix_numel = max(numels, default=0) / 16  # smaller ones are vectors, such as norms
    return next((numel for numel in reversed(numels) if numel > min_matrix_numel), 0)


DEEPSPEED_OPTIONS = OptionNames(
    "{name}: {value}",
    {
        "batch.global": "train_batch_size",
        "batch.micro": "train_micro_batch_size_per_gpu",
        "parallelism.zero": "zero_optimization.stage",
        "parallelism.shard": "zero_optimization.zero_hpz_partition_size",
        "parallelism.tensor": "tensor_parallel.autotp_size",
        "parallelism.pipeline": "pipeline.stages",
        "parallelism.context": "sequence_parallel_size",
        "parallelism.expert": "expert_parallel.autoep_size",
        "parallelism.recompute": "pipeline.activation_checkpoint_interval",
        "parallelism.distribute_saved_activations": (
            "activation_checkpointing.partition_activations"
        ),
        "training.optimizer": "optimizer.type",
        "training.offload": "zero_optimization.offload_optimizer",
        "training.offload_fraction": "zero_optimization.offload_optimizer.ratio",
        "training.gradient_precision": "data_types.grad_accum_dtype",
        "synchronization.overlap": "zero_optimization.overlap_comm",
        "synchronization.bucket": "zero_optimization.reduce_bucket_size",
        "training.offload_parameters": "zero_optimization.offload_param",
        "expert_parallelism": "expert_parallel.enabled",
        "accumulation_steps": "gradient_accumulation_steps",
    },
)
DEEPSPEED_OPTIMIZERS: Mapping[str, tuple[str, ...]] = {
    "adam": ("AdamW", "Adam", "FusedAdam", "CPUAdam", "Lamb"),
    "momentum": ("SGD", "Momentum"),
    "adagrad": ("Adagrad", "DeepSpeedCPUAdagrad"),
    "muon": ("Muon",),
}


def get_hpz_size(plan: PlanSections) -> int:
    """Return the size of ZeRO++'s secondary partition (hpZ); 1 switches it off."""
    return plan.parallelism.shard if is_hybrid_sharded(plan.parallelism) else 1


_setting = DEEPSPEED_OPTIONS.format
_flag = MEGATRON_OPTIONS.format
CPU_OPTIMIZER = f"{DEEPSPEED_OPTIONS['training.offload']}.device: cpu"
_AUTO_EP = _setting("expert_parallelism", "true")
CPU_PARAMETERS = f"{DEEPSPEED_OPTIONS['training.offload_parameters']}.device: cpu"
_MEMORY_OPTIONS = MemoryOptions(
    {
        **TRAINER_MEMORY_OPTIONS,
        "training.library": "--deepspeed CONFIG",
        "parallelism.zero": _setting("parallelism.zero"),
        "parallelism.shard": lambda plan: _setting("parallelism.shard", get_hpz_size(plan)),
        "parallelism.context": _setting("parallelism.context"),
        "parallelism.expert": f"{_AUTO_EP}, {_setting('parallelism.expert')}",
        "training.offload": CPU_OPTIMIZER,
        "training.offload_fraction": _setting("training.offload_fraction"),
        "training.offload_parameters": f"{CPU_PARAMETERS}, {CPU_OPTIMIZER}",
    },
    offloads_on_one_gpu=True,
)
_, _OLD_OFFLOAD_FLAG = MEGATRON_OPTIONS.accepted("training.offload")
_MEGATRON_DEEPSPEED_OPTIONS = MemoryOptions(
    {
        "batch.micro": _flag("batch.micro"),
        "parallelism.recompute": {"full": _flag("parallelism.recompute=full", "")},
        "parallelism.zero": _setting("parallelism.zero"),
        "parallelism.tensor": _flag("parallelism.tensor"),
        "parallelism.pipeline": _flag("parallelism.pipeline"),
        "model.attention": _flag("model.attention=flash", ""),
        "model.sequence_length": _flag("model.sequence_length"),
        "training.offload": f"--{_OLD_OFFLOAD_FLAG}, {CPU_OPTIMIZER}",
    },
    offloads_on_one_gpu=True,
)


def _select_memory_options(plan: PlanSections) -> MemoryOptions:
    is_megatron = plan.parallelism.tensor * plan.parallelism.pipeline > 1
    return _MEGATRON_DEEPSPEED_OPTIONS if is_megatron else _MEMORY_OPTIONS


DEEPSPEED_SUPPORT = LibrarySupport(
    version="DeepSpeed 0.20.3",
    source="deepspeed/runtime/: engine.py, pipe/engine.py, pipe/module.py,"
    " zero/config.py; module_inject/auto_ep_folding.py",
    zero_stages=(0, 1, 2, 3),
    features=(
        *("tensor", "pipeline", "context", "expert", "expert_tensor"),
        *("shard", "distribute_saved_activations"),
    ),
    schedules=("1f1b",),
    context_methods=("ulysses",),
    # The model's code has these, as in Megatron-DeepSpeed. `PipelineModule` splits the layers.
    extensions=("sequence", "stages", "balance", "recompute"),
    conflicts=(
        ZERO_WITH_PIPELINE,
        LayoutConflict(
            "shard",
            "hybrid sharding (hpZ) except with ZeRO-3 on the GPUs and no other parallelism",
            "remove the key",
            lambda plan, layout: (
                is_hybrid_sharded(layout)
                and (
                    layout.zero < 3
                    or layout.shard == 1
                    or is_model_parallel(layout)
                    or plan.training.offload_parameters
                )
            ),
        ),
        LayoutConflict(
            "context",
            "Ulysses with tensor, pipeline or expert parallelism",
            "remove context",
            lambda _, layout: (
                layout.context > 1 and layout.tensor * layout.pipeline * layout.expert > 1
            ),
        ),
        LayoutConflict(
            "expert",
            "expert and tensor parallelism with sharded experts or a pipeline",
            "use tensor = 1, or expert_tensor = 1 without a pipeline",
            lambda _, layout: (
                min(layout.expert, layout.tensor) > 1
                and (not layout.has_unsharded_experts or layout.pipeline > 1)
            ),
        ),
    ),
)
_LIBRARY = Library(
    name="deepspeed",
    defaults=_select_defaults,
    overrides={"parallelism.zero": _bf16_optimizer_zero_stage},
    traits=Traits(
        has_dtensors=False,
        casts_parameters=True,
        upcasts_head_outputs=False,
        has_zero_3_hooks=True,
        stacks_experts=True,
        enables_input_grads=True,
    ),
    support=DEEPSPEED_SUPPORT,
    option_names=(DEEPSPEED_OPTIONS,),
    memory_options=_select_memory_options,
    export_formats=("deepspeed", "transformers"),
    successor=Successor("deepspeed-0.20", "deepspeed", since=(0, 19, 1)),
)
LIBRARIES = (
    _LIBRARY,
    replace(
        _LIBRARY,
        name="deepspeed-0.20",
        traits=replace(
            _LIBRARY.traits,
            binds_hook_arguments=True,
            flattens_on_device=True,
            prefers_cudnn_attention=True,
        ),
        successor=None,
    ),
)
