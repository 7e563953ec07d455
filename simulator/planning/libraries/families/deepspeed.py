"""DeepSpeed: under Hugging Face models, or as Megatron-DeepSpeed with TP or a pipeline.

Source: DeepSpeed, `runtime/zero/config.py`. Megatron-DeepSpeed uses the fused norms of apex
(`megatron/model/__init__.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    compute_dtype,
    is_transformer,
    transformers_attention,
    uses_tensor_parallelism,
)
from rehearsal.simulator.planning.libraries.families.huggingface import TRAINER_MEMORY_OPTIONS
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS
from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_DEFAULTS
from rehearsal.simulator.planning.libraries.layout_rules import ZERO_WITH_PIPELINE
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
)
from rehearsal.simulator.planning.libraries.memory_options import MemoryOptions
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.record import Library, Successor
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_builder import build_model
from rehearsal.simulator.planning.tables.model import ModelSection
from rehearsal.simulator.planning.tables.parallelism import ParallelismSection
from rehearsal.topologies.units import parse_quantity


def _deepspeed_attention(values: SectionValues) -> str | None:
    """Return transformers' attention default for a `config.json` model it runs, else None."""
    model = values["model"]
    is_transformers = model["file"] and model["kernels"] == "huggingface"
    return transformers_attention(values) if is_transformers else None


def _deepspeed_kernels(values: SectionValues) -> str:
    """Select Megatron-DeepSpeed's kernels with TP, otherwise Hugging Face's."""
    return "fused-norm" if uses_tensor_parallelism(values) else "huggingface"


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


_DEEPSPEED: LibraryDefaults = {
    **TORCH_DEFAULTS,
    "model.kernels": _deepspeed_kernels,
    "model.attention": _deepspeed_attention,
    "training.gradient_copies": True,
    "synchronization.bucket": parse_quantity("1 GB", "B"),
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
    numels = [op.parameters for op in build_model(model).layers[1].operators]
    min_matrix_numel = max(numels) / 16  # smaller ones are vectors, such as norms
    return next((numel for numel in reversed(numels) if numel > min_matrix_numel), 0)


DEEPSPEED_OPTIONS = OptionNames(
    "{name}: {value}",
    {
        "batch.global": "train_batch_size",
        "batch.micro": "train_micro_batch_size_per_gpu",
        "parallelism.zero": "zero_optimization.stage",
        "parallelism.tensor": "tensor_parallel.autotp_size",
        "parallelism.pipeline": "pipeline.stages",
        "parallelism.context": "sequence_parallel_size",
        "parallelism.expert": "expert_parallel.autoep_size",
        "parallelism.recompute": "pipeline.activation_checkpoint_interval",
        "parallelism.recompute_divided": "activation_checkpointing.partition_activations",
        "training.optimizer": "optimizer.type",
        "training.offload": "zero_optimization.offload_optimizer",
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

_setting, _flag = DEEPSPEED_OPTIONS.format, MEGATRON_OPTIONS.format
_CPU_OPTIMIZER = f"{DEEPSPEED_OPTIONS['training.offload']}.device: cpu"
_AUTO_EP = _setting("expert_parallelism", "true")
_CPU_PARAMETERS = f"{DEEPSPEED_OPTIONS['training.offload_parameters']}.device: cpu"
_MEMORY_OPTIONS = MemoryOptions(
    {
        **TRAINER_MEMORY_OPTIONS,
        "training.library": "--deepspeed CONFIG",
        "parallelism.zero": _setting("parallelism.zero"),
        "parallelism.context": _setting("parallelism.context"),
        "parallelism.expert": f"{_AUTO_EP}, {_setting('parallelism.expert')}",
        "training.offload": _CPU_OPTIMIZER,
        "training.offload_parameters": f"{_CPU_PARAMETERS}, {_CPU_OPTIMIZER}",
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
        "training.offload": f"--{_OLD_OFFLOAD_FLAG}, {_CPU_OPTIMIZER}",
    },
    offloads_on_one_gpu=True,
)


def _select_memory_options(plan: PlanSections) -> MemoryOptions:
    is_megatron = plan.parallelism.tensor * plan.parallelism.pipeline > 1
    return _MEGATRON_DEEPSPEED_OPTIONS if is_megatron else _MEMORY_OPTIONS


_LIBRARY = Library(
    name="deepspeed",
    defaults=_select_defaults,
    overrides={"parallelism.zero": _bf16_optimizer_zero_stage},
    traits=Traits(
        has_dtensors=False,
        casts_parameters=True,
        upcasts_head_outputs=False,
        has_zero_3_hooks=True,
    ),
    support=LibrarySupport(
        version="DeepSpeed 0.20.3",
        source="deepspeed/runtime/: engine.py, pipe/engine.py, pipe/module.py,"
        " zero/config.py; module_inject/auto_ep_folding.py",
        zero_stages=(0, 1, 2, 3),
        features=(
            *("tensor", "pipeline", "context", "expert", "expert_tensor"),
            "recompute_divided",
        ),
        schedules=("1f1b",),
        context_methods=("ulysses",),
        conflicts=(
            ZERO_WITH_PIPELINE,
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
    ),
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
        traits=replace(_LIBRARY.traits, binds_hook_arguments=True),
        successor=None,
    ),
)
