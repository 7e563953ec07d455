"""The default settings of each training library, as plan keys.

A suffix names a recipe or another version of a library: `megatron-recipe` is the H100
recipe of Megatron-LM, and `torchtitan-compiled` enables `torch.compile`.

Limits: Horovod reduces whatever is ready every few milliseconds, which is modelled as a
bucket of a few MB, the amount that convolutional networks produce in that time.

Source: the libraries' own code, in the versions of August 2026 unless the name has one: Megatron-LM
`megatron/training/arguments.py`; Megatron-Bridge `recipes/common.py`; NeMo
`collections/llm/recipes`; DeepSpeed `runtime/zero/config.py`; torch 2.13
`nn/parallel/distributed.py` and `distributed/fsdp`; torchtitan 0.2.2 `config`; torchtitan 0.4.0
`config` and `torchtitan_recipes/models/llama3.py`; transformers 4.57
`trainer.py`; LLM Foundry `mpt-7b.yaml`; MaxText `configs/base.yml`; InternEvo `configs/7B_sft.py`;
nanotron `config_tiny_llama.yaml`; fms-fsdp `config/training.py`; Horovod `common/operations.cc`;
TensorFlow `training/device_setter.py`; MXNet `kvstore_dist.h`.

Megatron-DeepSpeed uses the fused norms of apex (`megatron/model/__init__.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from rehearsal.simulator.planning.model_builder import build_model
from rehearsal.simulator.planning.tables.section_registry import ModelSection, ParallelismSection
from rehearsal.simulator.planning.tables.value_types import Library
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import UnknownHardwareError
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.units import parse_quantity

SectionValues = Mapping[str, Mapping[str, Any]]
LibraryDefaults = Mapping[str, object]
"""Defaults by dotted key. A function gets the values so far; None means no default."""
_UNSLOTH_MIN_OFFLOADED_LENGTH = 512


def _compute_dtype(values: SectionValues) -> str | None:
    """Return the training precision if it is fp16, bf16 or fp32, otherwise None."""
    precision = values["training"]["precision"]
    return precision if precision in {"fp16", "bf16", "fp32"} else None


def _uses_tensor_parallelism(values: SectionValues) -> bool:
    return bool(values["parallelism"]["tensor"] > 1)


def _uses_zero(values: SectionValues) -> bool | None:
    """Return True if ZeRO is on, otherwise None (no default).

    Source: huggingface/nanotron, src/nanotron/trainer.py (`make_ddp`) of early 2025.
    """
    return values["parallelism"]["zero"] > 0 or None


def _has_no_pipeline(values: SectionValues) -> bool | None:
    """Return True without a pipeline, when torchtitan can use CUDA graphs; otherwise None."""
    return values["parallelism"]["pipeline"] == 1 or None


def _has_no_expert_parallelism(values: SectionValues) -> bool | None:
    """Return True without EP, whose all-to-alls torchtitan cannot capture; otherwise None."""
    return values["parallelism"]["expert"] == 1 or None


def _default_unsharded_experts(values: SectionValues) -> int | None:
    """Return 1 if the EP group can include the TP ranks, otherwise None."""
    tp_size, ep_size = values["parallelism"]["tensor"], values["parallelism"]["expert"]
    return 1 if tp_size > 1 and ep_size % tp_size == 0 else None


def _default_foreach(values: SectionValues) -> bool | None:
    """Return True for a plain `torch.optim.AdamW`. Scripts that compile also fuse it."""
    is_adam = values["training"]["optimizer"] == "adam"
    return (is_adam and values["model"]["kernels"] != "compiled") or None


def _default_scatter_sends(values: SectionValues) -> bool | None:
    """Return False (send unsharded activations), or None with sequence parallelism."""
    return None if values["parallelism"]["sequence"] else False


def _lookup_device(values: SectionValues) -> Device | None:
    """Return the plan's device, or None if it is invalid, which validation reports."""
    try:
        return catalogue.get_device(values["cluster"]["device"])
    except (KeyError, UnknownHardwareError):
        return None


def device_fuses_kernels(values: SectionValues) -> bool:
    """Return whether the device's compiler fuses kernels under every library."""
    device = _lookup_device(values)
    return device is not None and device.has_compiler


def _default_overlap_sends(values: SectionValues) -> bool | None:
    """Return True for the interleaved schedule, whose sends Megatron overlaps with compute."""
    return values["parallelism"]["schedule"] == "interleaved" or None


def _default_async_tp(values: SectionValues) -> bool | None:
    """Return True if TP with sequence parallelism can overlap collectives with GEMMs."""
    return (_uses_tensor_parallelism(values) and values["parallelism"]["sequence"]) or None


def _megatron_attention(values: SectionValues) -> str | None:
    """Select Transformer Engine's fused attention, which needs Ampere or later."""
    device = _lookup_device(values)
    return "flash" if device is not None and "bf16" in device.peak else None


def _fused_attention(values: SectionValues) -> str | None:
    """Select PyTorch's fused attention, except for BERT, whose scripts predate it."""
    model = values["model"]
    is_bert = "bert" in f"{model['family']} {model['name']}"
    return None if is_bert else "flash"


def _transformers_attention(values: SectionValues) -> str:
    """Return the `model.attention` that Hugging Face transformers uses for the model.

    "materialized" without SDPA support, "masked" if SDPA needs a sliding-window mask, else "flash".
    """
    shape = build_model(ModelSection.model_construct(**values["model"])).shape
    kernel = values["training"].get("attention_kernel")
    if shape is None or kernel not in {None, "sdpa"}:
        return "flash"
    if shape.modeling and not shape.modeling.has_sdpa:
        return "materialized"
    is_masked = shape.masked_block_fraction and values["parallelism"]["context"] == 1
    return "masked" if is_masked else "flash"


def _deepspeed_attention(values: SectionValues) -> str | None:
    """Return transformers' attention default for a `config.json` model it runs, else None."""
    model = values["model"]
    is_transformers = model["file"] and model["kernels"] == "huggingface"
    return _transformers_attention(values) if is_transformers else None


def _default_loss_parallel(values: SectionValues) -> bool | None:
    """Return False with TP, as Hugging Face all-gathers the `lm_head` output; else None."""
    return False if _uses_tensor_parallelism(values) else None


def _without_fsdp(value: object, otherwise: object = None) -> Callable[[SectionValues], object]:
    """Return a default that applies only if TP spans all GPUs, so that autocast replaces FSDP."""

    def default(values: SectionValues) -> object:
        num_devices = values["cluster"]["nodes"] * values["cluster"]["devices_per_node"]
        return value if 1 < values["parallelism"]["tensor"] == num_devices else otherwise

    return default


def _hsdp_shard_size(values: SectionValues) -> int | None:
    """Return the GPUs per node as HSDP shard size for a multi-node pure-DP job, else None."""
    parallelism, cluster = values["parallelism"], values["cluster"]
    parallel_sizes = (parallelism[name] for name in ("tensor", "pipeline", "context", "expert"))
    is_pure_dp = all(size == 1 for size in parallel_sizes)
    return cluster["devices_per_node"] if is_pure_dp and cluster["nodes"] > 1 else None


def _deepspeed_kernels(values: SectionValues) -> str:
    """Select Megatron-DeepSpeed's kernels with TP, otherwise Hugging Face's."""
    return "fused-norm" if _uses_tensor_parallelism(values) else "huggingface"


def _is_fp16(values: SectionValues) -> bool | None:
    """Return True if training is in fp16, otherwise None (no default)."""
    return values["training"]["precision"] == "fp16" or None


def deepspeed_shards_optimizer_without_zero(values: SectionValues) -> bool:
    """Return whether DeepSpeed shards the optimizer state although ZeRO is off.

    bf16 with fp32 gradient accumulation selects `BF16_Optimizer`, which always
    partitions the master weights and their state over the data-parallel ranks.

    Source: DeepSpeed, `runtime/bf16_optimizer.py`, `_setup_for_real_optimizer`.
    """
    training, parallelism = values["training"], values.get("parallelism", {})
    dtypes = training["precision"], training["gradient_precision"]
    return dtypes == ("bf16", "fp32") and parallelism.get("zero") == 0


def _default_unless_fp16(value: str) -> Callable[[SectionValues], str | None]:
    """Return a default-value function that gives `value`, or None when training in fp16."""
    return lambda values: None if _is_fp16(values) else value


def _unsloth_offloads_checkpoints(values: SectionValues) -> bool | None:
    """Return True where `use_gradient_checkpointing="unsloth"` offloads, otherwise None.

    Source: unslothai/unsloth @015bdef0, `models/_utils.py`, `apply_unsloth_gradient_checkpointing`.
    """
    model = ModelSection.model_construct(**values["model"])
    if values["parallelism"]["recompute"] != "full" or not is_transformer(model):
        return None
    return build_model(model).tokens_per_sample >= _UNSLOTH_MIN_OFFLOADED_LENGTH or None


def _megatron_bucket_bytes(values: SectionValues) -> float:
    """Return Megatron-Core's bucket size, which keeps large rings bandwidth-bound.

    Source: megatron/core/distributed/distributed_data_parallel.py: 40 million
        parameters, or one million per data-parallel rank.
    """
    parallelism, cluster = values["parallelism"], values["cluster"]
    num_devices = cluster["nodes"] * cluster["devices_per_node"]
    dp_size: int = num_devices // (parallelism["tensor"] * parallelism["pipeline"])
    dtype_bytes = 4 if values["training"]["gradient_precision"] == "fp32" else 2
    return dtype_bytes * max(40, dp_size) * parse_quantity("1 MB", "B")


def _overlapped_bucket_bytes(values: SectionValues) -> float | None:
    """Return Megatron-LM's gradient bucket size, or None without overlapped reduction."""
    return _megatron_bucket_bytes(values) if values["synchronization"]["overlap"] else None


_MEGATRON: LibraryDefaults = {
    "training.framework": "megatron",
    "training.fused_accumulation": True,
    "model.attention": _megatron_attention,
    "model.kernels": "engine",
    "model.fused_loss": False,
    "parallelism.overlap_tensor": True,
    "parallelism.overlap_sends": _default_overlap_sends,
    "parallelism.scatter_sends": _default_scatter_sends,
}
_MEGATRON_RECIPE: LibraryDefaults = {
    **_MEGATRON,
    "parallelism.zero": 1,
    "parallelism.overlap_gather": True,
    "synchronization.bucket": _megatron_bucket_bytes,
}
_NEMO: LibraryDefaults = {
    "parallelism.sequence": _uses_tensor_parallelism,
    "training.gradient_precision": "fp32",
    **_MEGATRON_RECIPE,
    "model.attention": "flash",
}
_NEMO_PERFORMANCE: LibraryDefaults = {
    "parallelism.sequence": _uses_tensor_parallelism,
    "parallelism.async_tensor": _default_async_tp,
    **_MEGATRON_RECIPE,
    "model.attention": "flash",
    "synchronization.bucket": 268e6,
}
_TORCH: LibraryDefaults = {"training.framework": "torch", "model.kernels": "eager"}
_HOROVOD: LibraryDefaults = {
    **_TORCH,
    "training.parameter_precision": "fp32",
    "training.gradient_precision": "fp32",
    "training.foreach": _default_foreach,
    "synchronization.bucket": 8e6,
}
_DDP: LibraryDefaults = {
    **_HOROVOD,
    "model.attention": _fused_attention,
    "training.autocast": True,
    "training.gradient_buffers": "fp32",
    "synchronization.bucket": 26.2e6,
}
_FSDP: LibraryDefaults = {**_TORCH, "model.attention": _fused_attention, "parallelism.zero": 3}
_TORCHTITAN: LibraryDefaults = {
    **_FSDP,
    "model.kernels": "fused-norm",
    "training.gradient_precision": "fp32",
    "parallelism.sequence": _uses_tensor_parallelism,
    "parallelism.recompute": "operators",
    "parallelism.recompute_stops": False,
}
_DEEPSPEED: LibraryDefaults = {
    **_TORCH,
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
_HF_DDP_5: LibraryDefaults = {
    **_TORCH,
    "model.attention": _transformers_attention,
    "training.master_weights": False,
    "training.gradient_buffers": _compute_dtype,
    "model.kernels": "huggingface",
    "synchronization.bucket": 26.2e6,
}
DEFAULTS_BY_LIBRARY: Mapping[Library, LibraryDefaults] = {
    "megatron-lm": {
        **_MEGATRON,
        "training.gradient_precision": "fp32",
        "synchronization.overlap": False,
        "synchronization.bucket": _overlapped_bucket_bytes,
    },
    "megatron-recipe": _MEGATRON_RECIPE,
    "megatron-bridge": {**_NEMO, "model.fused_loss": True},
    "megatron-bridge-performance": {**_NEMO_PERFORMANCE, "model.fused_loss": True},
    "nemo": _NEMO,
    "nemo-performance": _NEMO_PERFORMANCE,
    "ddp": _DDP,
    "horovod": _HOROVOD,
    "fsdp": _FSDP,
    "torchtitan": _TORCHTITAN,
    "torchtitan-compiled": {
        **_TORCHTITAN,
        "model.kernels": "compiled",
        "model.fused_loss": True,
        "parallelism.recompute": "compiled-operators",
    },
    "torchtitan-2026-08": {
        **_TORCHTITAN,
        "training.cuda_graph": _has_no_pipeline,
        "model.loss_chunks": 8,
    },
    "torchtitan-0.4": {
        **_TORCHTITAN,
        # It compiles RoPE, SwiGLU and the loss, and the norm is fused.
        "model.kernels": "compiled",
        "model.fused_loss": True,
        "model.loss_chunks": 8,
        "parallelism.recompute": "elementwise",
        "parallelism.recompute_stops": True,
        "parallelism.context_method": "all-gather",
        "parallelism.expert_tensor": _default_unsharded_experts,
        "training.cuda_graph": _has_no_expert_parallelism,
        "training.fused_accumulation": lambda values: not values["parallelism"]["async_tensor"],
    },
    "hf-ddp": {
        **_DDP,
        "training.foreach": None,  # the Trainer asks for the fused kernel
        "model.kernels": "huggingface-autocast",
        "model.attention": _transformers_attention,
    },
    "hf-ddp-5": _HF_DDP_5,
    "unsloth": {
        **_HF_DDP_5,
        "model.attention": "flash",
        "model.kernels": "unsloth",
        "parallelism.recompute": "full",
        "training.offload_activations": _unsloth_offloads_checkpoints,
    },
    "hf-fsdp": {
        **_FSDP,
        "model.kernels": _without_fsdp("huggingface-autocast", otherwise="huggingface"),
        "training.parameter_precision": _without_fsdp("fp32"),
        "training.gradient_precision": _without_fsdp("fp32"),
        "training.autocast": _without_fsdp(value=True),
        "model.attention": _transformers_attention,
        "parallelism.reduce_each": False,
        "training.loss_parallel": _default_loss_parallel,
    },
    "llm-foundry": {
        **_FSDP,
        "model.attention": "flash",
        "model.fused_loss": True,
        "model.loss_metrics": 2,
        "parallelism.recompute": "full",
    },
    "maxtext": {
        **_FSDP,
        "training.fused_accumulation": True,
        "model.kernels": "xla",
        "parallelism.recompute": "full",
        "parallelism.recompute_stops": True,
    },
    "internevo": {
        **_DEEPSPEED,
        "model.attention": "flash",
        "model.kernels": "fused-norm",
        "model.fused_loss": True,
        "model.loss_metrics": 1,
        "parallelism.zero": 1,
        "synchronization.bucket": 1.07e9,
    },
    "nanotron": {
        "training.framework": "megatron",
        "training.gradient_precision": "fp32",
        "training.gradient_buffers": _compute_dtype,
        "model.attention": "flash",
        "model.kernels": "fused-norm",
        "synchronization.bucket": 52.4e6,
        "parallelism.sum_whole": _uses_zero,
        "synchronization.overlap": lambda values: False if _uses_zero(values) else None,
    },
    "fms-fsdp": {
        **_FSDP,
        "model.kernels": "compiled",
        "model.fused_loss": False,
        "parallelism.shard": _hsdp_shard_size,
    },
    "tensorflow": {
        "training.precision": "fp32",
        "training.gradient_precision": "fp32",
        "synchronization.scheme": "parameter-server",
        "synchronization.whole_variables": True,
        "synchronization.pull": "before-use",
    },
    "mxnet": {
        "training.precision": "fp32",
        "training.gradient_precision": "fp32",
        "synchronization.scheme": "parameter-server",
        "synchronization.sum_on": "device",
    },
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
        "training.parameter_precision": _compute_dtype,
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


def deepspeed_defaults(sections: Mapping[str, Any]) -> LibraryDefaults:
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

    Returns 0 if the model is not a valid transformer.
    """
    if not isinstance(model, ModelSection) or not is_transformer(model):
        return 0
    numels = [op.parameters for op in build_model(model).layers[1].operators]
    min_matrix_numel = max(numels) / 16  # smaller ones are vectors, such as norms
    return next(numel for numel in reversed(numels) if numel > min_matrix_numel)


def is_transformer(model: object) -> bool:
    """Return whether a `[model]` section describes a valid transformer."""
    if not isinstance(model, ModelSection):
        return False
    try:
        return build_model(model).attention != "none"
    except (AssertionError, ValueError):  # validation reports these
        return False
