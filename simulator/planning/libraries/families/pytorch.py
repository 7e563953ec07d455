"""PyTorch's own DDP and FSDP, in a user's training script.

Source: torch 2.13, `nn/parallel/distributed.py` and `distributed/fsdp`.
"""

from __future__ import annotations

from collections.abc import Mapping

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    fused_attention,
)
from rehearsal.simulator.planning.libraries.layout_rules import (
    ZERO_2_WITH_OTHER_PARALLELISM,
    overrides_only_recompute,
)
from rehearsal.simulator.planning.libraries.layout_support_check import LibrarySupport
from rehearsal.simulator.planning.libraries.memory_options import MemoryOptions, Spelling
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits


def _default_foreach(values: SectionValues) -> bool | None:
    """Return True for a plain `torch.optim.AdamW`. Scripts that compile also fuse it."""
    is_adam = values["training"]["optimizer"] == "adam"
    return (is_adam and values["model"]["kernels"] != "compiled") or None


TORCH_DEFAULTS: LibraryDefaults = {"training.framework": "torch", "model.kernels": "eager"}
FP32_DEFAULTS: LibraryDefaults = {
    **TORCH_DEFAULTS,
    "training.parameter_precision": "fp32",
    "training.gradient_precision": "fp32",
    "training.foreach": _default_foreach,
    "synchronization.bucket": 26.2e6,
}
"""A script that keeps its model in fp32."""
DDP_DEFAULTS: LibraryDefaults = {
    **FP32_DEFAULTS,
    "model.attention": fused_attention,
    "training.autocast": True,
    "training.gradient_buffers": "fp32",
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
        support=DDP_SUPPORT,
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
        traits=Traits(casts_parameters=True),
        support=LibrarySupport(
            version="torch 2.13",
            source="torch/distributed/fsdp/",
            zero_stages=(2, 3),
            features=("shard", "reshard"),
            allows_overrides=overrides_only_recompute,
            conflicts=(ZERO_2_WITH_OTHER_PARALLELISM,),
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
