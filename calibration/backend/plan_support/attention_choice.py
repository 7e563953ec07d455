"""Ask torch which attention kernel it runs, so that the prediction can use the same one."""

from __future__ import annotations

import torch

from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.calibration.backend.training.training_task import TrainingTask
from rehearsal.calibration.devices import get_device
from rehearsal.models.attention_layers.flash_attention import FlashAttention


def find_attention_kernel(task: TrainingTask) -> str:
    """Return the `training.attention_kernel` that runs; empty if the default describes it."""
    operators = (operator for layer in task.plan.built_model.layers for operator in layer.operators)
    attention = next((each for each in operators if isinstance(each, FlashAttention)), None)
    if attention is None:
        return ""
    shape = 1, 1, attention.seq_len, attention.head_dim
    dtype = TORCH_DTYPES[task.plan.training.precision]
    queries = torch.empty(shape, dtype=dtype, device=task.device, requires_grad=True)
    kernel = get_device(task.device).attention_kernel(queries)
    return "" if kernel == "sdpa" else kernel
