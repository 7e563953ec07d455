"""Ask torch which attention kernel it runs, so that the prediction can use the same one."""

from __future__ import annotations

from functools import partial

import torch

from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.calibration.devices import get_device
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.simulator.planning.model_setup.layer_settings import resolve_layer_settings
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


def find_attention_kernel(plan: ResolvedPlan, device: str) -> str:
    """Return the `training.attention_kernel` that runs; empty if the default describes it."""
    blocks = ((layer, op) for layer in plan.built_model.layers for op in layer.operators)
    found = next(((layer, op) for layer, op in blocks if isinstance(op, FlashAttention)), None)
    if found is None:
        return ""
    layer, attention = found
    head_dims = attention.head_dim, attention.v_head_dim or attention.head_dim
    settings = resolve_layer_settings(plan.parallelism, layer)
    if settings.cp_size > 1 and settings.context_method != "ulysses":
        head_dims = (max(head_dims),) * 2  # blockwise attention pads the narrower heads
    allocate = partial(torch.empty, dtype=TORCH_DTYPES[plan.training.precision], device=device)
    queries, values = (
        allocate(1, 1, attention.seq_len, head_dim, requires_grad=True) for head_dim in head_dims
    )
    kernel = get_device(device).attention_kernel(queries, values, is_causal=attention.is_causal)
    return "" if kernel == "sdpa" else kernel
