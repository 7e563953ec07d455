"""The default settings of each training library, as plan keys.

A suffix names a recipe or another version of a library: `megatron-recipe` is the H100
recipe of Megatron-LM, and `torchtitan-compiled` enables `torch.compile`.

Limits: Horovod reduces whatever is ready every few milliseconds, which is modelled as a
bucket of a few MB, the amount that convolutional networks produce in that time.

Source: the libraries' own code, in the versions of August 2026 unless the name has one:
Megatron-LM `megatron/training/arguments.py`; Megatron-Bridge `recipes/common.py`; NeMo
`collections/llm/recipes`; DeepSpeed `runtime/zero/config.py`; torch 2.13
`nn/parallel/distributed.py` and `distributed/fsdp`; torchtitan 0.2.2 `config`;
transformers 4.57 `trainer.py`; LLM Foundry `mpt-7b.yaml`; MaxText `configs/base.yml`;
InternEvo `configs/7B_sft.py`; nanotron `config_tiny_llama.yaml`; fms-fsdp
`config/training.py`; Horovod `common/operations.cc`; TensorFlow
`training/device_setter.py`; MXNet `kvstore_dist.h`.

Megatron-DeepSpeed uses the fused norms of apex (`megatron/model/__init__.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from rehearsal.simulator.planning.building import build_model
from rehearsal.simulator.planning.tables.index import ModelSection, ParallelismSection
from rehearsal.simulator.planning.tables.value_types import Library
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import UnknownName
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.units import parse_quantity

Values = Mapping[str, Mapping[str, Any]]
Defaults = Mapping[str, object]
"""Defaults by dotted key. A function gets the values so far; None means no default."""


def _compute_format(values: Values) -> str | None:
    """The compute precision, if tensors can be stored in it."""
    precision = values["training"]["precision"]
    return precision if precision in {"fp16", "bf16", "fp32"} else None


def _has_tensor_ranks(values: Values) -> bool:
    return bool(values["parallelism"]["tensor"] > 1)


def _has_zero(values: Values) -> bool | None:
    """With ZeRO-1, nanotron has no DDP and all-reduces after the last backward pass.

    Source: huggingface/nanotron, src/nanotron/trainer.py (`make_ddp`) of early 2025.
    """
    return values["parallelism"]["zero"] > 0 or None


def _has_no_pipeline(values: Values) -> bool | None:
    """Whether torchtitan can capture a CUDA graph, which it refuses for pipelines."""
    return values["parallelism"]["pipeline"] == 1 or None


def _whole_sends(values: Values) -> bool | None:
    """Send full activations to the next stage, except with sequence parallelism."""
    return None if values["parallelism"]["sequence"] else False


def _device(values: Values) -> Device | None:
    """The device of a plan; None if it is invalid, which validation reports."""
    try:
        return catalogue.device(values["cluster"]["device"])
    except (KeyError, UnknownName):
        return None


def fuses_kernels(values: Values) -> bool:
    """Whether the device's compiler fuses kernels under every library."""
    device = _device(values)
    return device is not None and device.has_compiler


def _overlaps_sends(values: Values) -> bool | None:
    """Since 2022, Megatron's interleaved schedule overlaps sends with compute."""
    return values["parallelism"]["schedule"] == "interleaved" or None


def _overlaps_gemms(values: Values) -> bool | None:
    """Overlap tensor-parallel collectives with the GEMMs that depend on them."""
    return (_has_tensor_ranks(values) and values["parallelism"]["sequence"]) or None


def _attention_of_megatron(values: Values) -> str | None:
    """Transformer Engine's fused attention, which needs Ampere or later."""
    device = _device(values)
    return "flash" if device is not None and "bf16" in device.peak else None


def _fused_attention(values: Values) -> str | None:
    """PyTorch's fused attention, except for BERT, whose scripts predate it."""
    model = values["model"]
    is_bert = "bert" in f"{model['family']} {model['name']}"
    return None if is_bert else "flash"


def _attention_of_transformers(values: Values) -> str:
    """SDPA, or eager attention for the model types that do not support it.

    FlashAttention takes a window instead of a mask, and so does context parallelism.
    """
    shape = build_model(ModelSection.model_construct(**values["model"])).shape
    kernel = values["training"].get("attention_kernel")
    if shape is None or kernel not in {None, "sdpa"}:
        return "flash"
    if shape.modeling and not shape.modeling.has_sdpa:
        return "materialized"
    is_masked = shape.masked_share and values["parallelism"]["context"] == 1
    return "masked" if is_masked else "flash"


def _attention_of_deepspeed(values: Values) -> str | None:
    """The default of transformers, if that runs the model of a `config.json`."""
    model = values["model"]
    is_transformers = model["file"] and model["kernels"] == "huggingface"
    return _attention_of_transformers(values) if is_transformers else None


def _gathers_logits(values: Values) -> bool | None:
    """The TP plans of transformers all-gather the output of `lm_head`."""
    return False if _has_tensor_ranks(values) else None


def _node(values: Values) -> int | None:
    """GPUs per node, for a purely data-parallel job on several nodes (HSDP)."""
    mesh, cluster = values["parallelism"], values["cluster"]
    degrees = (mesh[name] for name in ("tensor", "pipeline", "context", "expert"))
    is_alone = all(degree == 1 for degree in degrees)
    return cluster["devices_per_node"] if is_alone and cluster["nodes"] > 1 else None


def _kernels_of_deepspeed(values: Values) -> str:
    """Megatron-DeepSpeed's kernels with tensor parallelism, else Hugging Face's."""
    return "fused-norm" if _has_tensor_ranks(values) else "huggingface"


def _in_fp16(values: Values) -> bool | None:
    """Whether a DeepSpeed pipeline runs in fp16, which uses the ZeRO-1 optimizer."""
    return values["training"]["precision"] == "fp16" or None


def shards_at_stage_zero(values: Values) -> bool:
    """Whether DeepSpeed shards the optimizer state although ZeRO is off.

    bf16 with fp32 gradient accumulation selects `BF16_Optimizer`, which always
    partitions the master weights and their state over the data-parallel ranks.

    Source: DeepSpeed, `runtime/bf16_optimizer.py`, `_setup_for_real_optimizer`.
    """
    training, mesh = values["training"], values.get("parallelism", {})
    formats = training["precision"], training["gradient_precision"]
    return formats == ("bf16", "fp32") and mesh.get("zero") == 0


def _in_bf16(value: str) -> Callable[[Values], str | None]:
    """A default that applies only with DeepSpeed's bf16 pipeline optimizer."""
    return lambda values: None if _in_fp16(values) else value


def _megatron_bucket(values: Values) -> float:
    """Megatron-Core's bucket, which grows so that wide rings stay bandwidth-bound [B].

    Source: megatron/core/distributed/distributed_data_parallel.py: 40 million
        parameters, or one million per data-parallel rank.
    """
    mesh, cluster = values["parallelism"], values["cluster"]
    devices = cluster["nodes"] * cluster["devices_per_node"]
    replicas: int = devices // (mesh["tensor"] * mesh["pipeline"])
    element = 4 if values["training"]["gradient_precision"] == "fp32" else 2
    return element * max(40, replicas) * parse_quantity("1 MB", "B")


def _overlapped_bucket(values: Values) -> float | None:
    """Megatron-LM has buckets only if it overlaps the gradient reduction."""
    return _megatron_bucket(values) if values["synchronization"]["overlap"] else None


_MEGATRON: Defaults = {
    "training.framework": "megatron",
    "training.fused_accumulation": True,
    "model.attention": _attention_of_megatron,
    "model.kernels": "engine",
    "model.fused_loss": False,
    "parallelism.overlap_tensor": True,
    "parallelism.overlap_sends": _overlaps_sends,
    "parallelism.scatter_sends": _whole_sends,
}
_MEGATRON_RECIPE: Defaults = {
    **_MEGATRON,
    "parallelism.zero": 1,
    "parallelism.overlap_gather": True,
    "synchronization.bucket": _megatron_bucket,
}
_NEMO: Defaults = {
    "parallelism.sequence": _has_tensor_ranks,
    "training.gradient_precision": "fp32",
    **_MEGATRON_RECIPE,
    "model.attention": "flash",
}
_NEMO_PERFORMANCE: Defaults = {
    "parallelism.sequence": _has_tensor_ranks,
    "parallelism.async_tensor": _overlaps_gemms,
    **_MEGATRON_RECIPE,
    "model.attention": "flash",
    "synchronization.bucket": 268e6,
}
_TORCH: Defaults = {"training.framework": "torch", "model.kernels": "eager"}
_HOROVOD: Defaults = {
    **_TORCH,
    "training.parameter_precision": "fp32",
    "training.gradient_precision": "fp32",
    "synchronization.bucket": 8e6,
}
_DDP: Defaults = {
    **_HOROVOD,
    "model.attention": _fused_attention,
    "training.autocast": True,
    "training.gradient_buffers": "fp32",
    "synchronization.bucket": 26.2e6,
}
_FSDP: Defaults = {**_TORCH, "model.attention": _fused_attention, "parallelism.zero": 3}
_TORCHTITAN: Defaults = {
    **_FSDP,
    "model.kernels": "fused-norm",
    "training.gradient_precision": "fp32",
    "parallelism.sequence": _has_tensor_ranks,
    "parallelism.recompute": "operators",
    "parallelism.recompute_stops": False,
}
_DEEPSPEED: Defaults = {
    **_TORCH,
    "model.kernels": _kernels_of_deepspeed,
    "model.attention": _attention_of_deepspeed,
    "training.gradient_copies": True,
    "synchronization.bucket": parse_quantity("1 GB", "B"),
}
_DEEPSPEED_ALL_REDUCE: Defaults = {
    **_DEEPSPEED,
    "parallelism.sum_whole": True,
    "synchronization.overlap": False,
}
DEFAULTS: Mapping[Library, Defaults] = {
    "megatron-lm": {
        **_MEGATRON,
        "training.gradient_precision": "fp32",
        "synchronization.overlap": False,
        "synchronization.bucket": _overlapped_bucket,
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
    "hf-ddp": {
        **_DDP,
        "model.kernels": "huggingface-autocast",
        "model.attention": _attention_of_transformers,
    },
    "hf-ddp-5": {
        **_TORCH,
        "model.attention": _attention_of_transformers,
        "training.master_weights": False,
        "training.gradient_buffers": _compute_format,
        "model.kernels": "huggingface",
        "synchronization.bucket": 26.2e6,
    },
    "hf-fsdp": {
        **_FSDP,
        "model.kernels": "huggingface",
        "model.attention": _attention_of_transformers,
        "parallelism.reduce_each": False,
        "training.loss_parallel": _gathers_logits,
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
        "training.gradient_buffers": _compute_format,
        "model.attention": "flash",
        "model.kernels": "fused-norm",
        "synchronization.bucket": 52.4e6,
        "parallelism.sum_whole": _has_zero,
        "synchronization.overlap": lambda values: False if _has_zero(values) else None,
    },
    "fms-fsdp": {**_FSDP, "model.kernels": "compiled", "parallelism.shard": _node},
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
_STAGES: Mapping[int, Defaults] = {
    0: {
        **_DEEPSPEED,
        "training.gradient_copies": False,
        "synchronization.overlap": False,  # it all-reduces after the backward pass
    },
    1: {"parallelism.zero": 1, **_DEEPSPEED_ALL_REDUCE},
    2: _DEEPSPEED_ALL_REDUCE,
    3: {
        **_DEEPSPEED,
        "training.parameter_precision": _compute_format,
        "parallelism.gather": "weight",
    },
}
"""DeepSpeed defaults by ZeRO stage."""
_PREFETCH_LIMIT = 50_000_000
"""Parameters that ZeRO-3 prefetches. Larger weights are not prefetched."""
_DEEPSPEED_PIPELINE: Defaults = {
    "training.framework": "megatron",
    "training.gradient_precision": _in_bf16("fp32"),
    "training.gradient_buffers": _in_bf16("bf16"),
    "training.gradient_copies": _in_fp16,
    "model.kernels": "fused-norm",
    "parallelism.zero": 1,
    "parallelism.sum_whole": True,
    "parallelism.scatter_sends": True,
    "synchronization.overlap": False,
}


def of_deepspeed(sections: Mapping[str, Any]) -> Defaults:
    """DeepSpeed's defaults, which depend on the pipeline and the ZeRO stage."""
    mesh = sections.get("parallelism")
    if not isinstance(mesh, ParallelismSection):
        return _STAGES[1]
    if mesh.pipeline > 1:
        return _DEEPSPEED_PIPELINE
    row = _STAGES[mesh.zero if "zero" in mesh.model_fields_set else _default_stage(sections)]
    if row is _STAGES[3] and _last_weight(sections.get("model")) > _PREFETCH_LIMIT:
        return {**row, "parallelism.prefetch": 0}
    return row


def _default_stage(sections: Mapping[str, Any]) -> int:
    """Default ZeRO stage: 1, or 0 with 1-bit Adam, which needs full gradients."""
    synchronization = sections.get("synchronization")
    return 0 if getattr(synchronization, "compression", None) == "one-bit" else 1


def _last_weight(model: object) -> float:
    """Parameters of a block's last weight matrix, which no library fuses.

    Returns 0 if the model is not a valid transformer.
    """
    if not isinstance(model, ModelSection) or not is_transformer(model):
        return 0
    weights = [each.parameters for each in build_model(model).layers[1].operators]
    width = max(weights) / 16  # smaller ones are vectors, such as norms
    return next(weight for weight in reversed(weights) if weight > width)


def is_transformer(model: object) -> bool:
    """Whether a `[model]` table describes a valid transformer."""
    if not isinstance(model, ModelSection):
        return False
    try:
        return build_model(model).attention != "none"
    except (AssertionError, ValueError):  # validation reports these
        return False
