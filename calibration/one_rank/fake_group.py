"""Make this process rank 0 of a fake process group, in which unchanged training code runs.

The group's collectives return at once. The patches here last until the process ends.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist

from rehearsal.calibration.backend.private_api.torch_api import FakeStore
from rehearsal.calibration.one_rank.fake_collectives import FAKE_COLLECTIVES


def join_fake_group(world_size: int, ranks_per_node: int) -> None:
    """Create the default group, which the libraries then adopt."""
    prepare_fake_group(world_size, ranks_per_node)
    dist.init_process_group()


def prepare_fake_group(world_size: int, ranks_per_node: int) -> None:
    """Set torchrun's variables, and make every process group that a library creates fake."""
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE=str(world_size))
    os.environ.update(LOCAL_WORLD_SIZE=str(ranks_per_node))
    # Libraries read these, but nothing connects to them.
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="29500")
    store = FakeStore()
    init_process_group = dist.init_process_group

    @wraps(init_process_group)
    def init_fake_group(*_: Any, **__: Any) -> None:
        init_process_group("fake", rank=0, world_size=world_size, store=store)

    dist.init_process_group = init_fake_group
    dist.new_group = _without_backend(dist.new_group)
    FAKE_COLLECTIVES.install()
    torch.nn.init.trunc_normal_ = _init_normal


def balance_routing(num_experts: int, top_k: int) -> None:
    """Make routers choose their experts in turn, for libraries without such an option.

    A fake gather repeats the router's rows, which would send all tokens to a few experts.
    """
    topk = torch.topk

    def balanced_topk(scores: torch.Tensor, k: int, dim: int = -1, **options: Any) -> Any:
        result = topk(scores, k, dim, **options)
        if k != top_k or scores.shape[-1] != num_experts or dim not in {-1, scores.dim() - 1}:
            return result
        turns = torch.arange(result.indices.numel(), device=scores.device)
        indices = (turns % num_experts).view(result.indices.shape)
        return torch.return_types.topk((scores.gather(-1, indices), indices))

    torch.topk = torch.Tensor.topk = balanced_topk


def draw_local_tokens(vocab_size: int, tp_size: int) -> None:
    """Make random tokens fall into this rank's shard of the vocabulary.

    The embeddings of other tokens would stay zero without the other ranks' terms. Each norm
    multiplies the gradient of a zero row by 1 / sqrt(eps), until it overflows.
    """
    randint = torch.randint

    def local_randint(*args: Any, **options: Any) -> Any:
        if len(args) == 2 and args[0] == vocab_size:
            return randint(vocab_size // tp_size, args[1], **options)
        return randint(*args, **options)

    torch.randint = local_randint


def _init_normal(
    tensor: torch.Tensor, mean: float = 0.0, std: float = 1.0, *_: Any, **__: Any
) -> torch.Tensor:
    """Replace a truncated normal, which resamples until a collective says that all values fit."""
    with torch.no_grad():
        return tensor.normal_(mean, std)


def _without_backend(new_group: Callable[..., Any]) -> Callable[..., Any]:
    """Ignore a request for Gloo or NCCL, whose group would wait for the other ranks."""

    @wraps(new_group)
    def new_fake_group(*args: Any, **kwargs: Any) -> Any:
        return new_group(*args[:2], **kwargs | {"backend": None, "pg_options": None})

    return new_fake_group
