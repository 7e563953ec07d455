"""PyTorch's own DDP and FSDP, in a user's training script.

Source: torch 2.13, `nn/parallel/distributed.py` and `distributed/fsdp`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    fused_attention,
)
from rehearsal.simulator.planning.libraries.layout_rules import (
    FSDP_WITH_INT8,
    ZERO_2_WITH_OTHER_PARALLELISM,
    overrides_only_recompute,
)
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport
from rehearsal.simulator.planning.libraries.memory_options import MemoryOptions, Spelling
from rehearsal.simulator.planning.libraries.pytorch_pipeline_limits import TORCH_LIMITS
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.units import parse_quantity

DDP_BUCKET_BYTES = parse_quantity("25 MiB", "B")


def _default_foreach(values: SectionValues) -> bool | None:
    """Return True for a plain `torch.optim.AdamW`. Scripts that compile also fuse it."""
    is_adam = values["training"]["optimizer"] == "adam"
    return (is_adam and values["model"]["kernels"] != "compiled") or None


def parameter_dtype(values: SectionValues) -> str | None:
    """Return the parameters' dtype, which autograd gives to their gradients; None if unset."""
    dtype: str | None = values["training"]["parameter_precision"]
    return dtype


def _has_fp32_parameters(values: SectionValues) -> bool:
    """Return whether the script keeps its model in fp32."""
    return parameter_dtype(values) == "fp32"


def _default_bucket_dtype(values: SectionValues) -> str:
    """Return the dtype of DDP's buckets, which stay in fp32 if a hook compresses them."""
    return "fp32" if _has_fp32_parameters(values) else values["training"]["gradient_precision"]


TORCH_DEFAULTS: LibraryDefaults = {"training.framework": "torch", "model.kernels": "eager"}
FP32_DEFAULTS: LibraryDefaults = {
    **TORCH_DEFAULTS,
    "training.parameter_precision": "fp32",
    "training.gradient_precision": parameter_dtype,
    "training.foreach": _default_foreach,
    "synchronization.bucket": DDP_BUCKET_BYTES,
}
"""A script that keeps its model in fp32, unless the plan states another dtype."""
DDP_DEFAULTS: LibraryDefaults = {
    **FP32_DEFAULTS,
    "model.attention": fused_attention,
    "training.autocast": _has_fp32_parameters,
    "training.gradient_buffers": _default_bucket_dtype,
}
FSDP_DEFAULTS: LibraryDefaults = {
    **TORCH_DEFAULTS,
    "model.attention": fused_attention,
    "parallelism.zero": 3,
}
DDP_SUPPORT = LibrarySupport(
    version="torch 2.13",
    source="torch/nn/parallel/distributed.py",
    zero_stages=(0,),
    allows_overrides=overrides_only_recompute,
)
_COMPOSABLE = (
    *("tensor", "sequence", "async_tensor", "context", "expert", "expert_tensor"),
    *("pipeline", "stages", "balance", "order", "recompute"),
)
"""What a script builds from `torch.distributed` and `torch.utils.checkpoint` around DDP or FSDP."""
TORCH_CP_METHODS: Mapping[str, tuple[str, ...]] = {
    "ring": ("alltoall",),
    "all-gather": ("allgather",),
}
"""Rotation methods of PyTorch's context parallelism, in torchtitan and accelerate."""

_OPTIONS: Mapping[str, Spelling] = {
    "batch.micro": "DataLoader(batch_size={value}), accumulating {accumulation} batches",
    "parallelism.recompute": {"full": "torch.utils.checkpoint on each layer"},
    "model.attention": "scaled_dot_product_attention",
    "model.sequence_length": "",
    "training.precision": "torch.autocast",
}

LIBRARIES = (
    Library(
        name="ddp",
        defaults=DDP_DEFAULTS,
        traits=Traits(prefers_cudnn_attention=True),
        support=replace(
            DDP_SUPPORT,
            features=("context_balanced",),
            conflicts=TORCH_LIMITS,
            extensions=(*_COMPOSABLE, "zero=1"),
        ),
        # Under `no_sync`, a pass has no collective, so each rank decides how many it runs.
        allows_uneven_batches=True,
        memory_options=MemoryOptions(
            {**_OPTIONS, "training.optimizer": {"adam-8bit": "bitsandbytes.optim.AdamW8bit"}},
            ("fsdp", "deepspeed"),
        ),
        export_formats=("accelerate", "transformers"),
        trainer_library="hf-ddp",
    ),
    Library(
        name="fsdp",
        defaults=FSDP_DEFAULTS,
        traits=Traits(casts_parameters=True, prefers_cudnn_attention=True),
        support=LibrarySupport(
            version="torch 2.13",
            source="torch/distributed/fsdp/",
            zero_stages=(2, 3),
            features=("shard", "reshard", "context_balanced"),
            allows_overrides=overrides_only_recompute,
            conflicts=(ZERO_2_WITH_OTHER_PARALLELISM, FSDP_WITH_INT8, *TORCH_LIMITS),
            extensions=_COMPOSABLE,
        ),
        memory_options=MemoryOptions(
            {
                **_OPTIONS,
                "training.library": "fully_shard on each layer",
                "parallelism.zero": {3: "fully_shard(reshard_after_forward=True)"},
                "parallelism.reshard": "fully_shard(reshard_after_forward=True)",
                "parallelism.shard": "fully_shard on a mesh of {shard_groups} x {value} GPUs",
                "parallelism.reduce_each": "set_requires_gradient_sync(True)",
                "training.offload_parameters": "fully_shard(offload_policy=CPUOffloadPolicy())",
            }
        ),
        export_formats=("accelerate", "transformers"),
        trainer_library="hf-fsdp",
    ),
)
