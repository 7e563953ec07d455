"""Data parallelism: average gradients with DDP or with a single all-reduce.

The backend runs the all-reduce, unless the plan names an algorithm for a `GradientTransport`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.calibration.backend.private_api.torch_api import set_ddp_ignored_parameters
from rehearsal.units import Bytes, convert_to_unit


class ReplicaGroup(NamedTuple):
    """The data-parallel group of ranks that hold the same parameters, and its all-reduce.

    Fields:
        transport: A custom all-reduce. None uses the backend's.
        copies: A worker's devices with equal parameters, which each average one shard.
    """

    group: dist.ProcessGroup
    transport: GradientTransport | None = None
    copies: dist.ProcessGroup | None = None


def wrap_in_ddp(
    module: nn.Module,
    replica_group: ReplicaGroup,
    bucket_bytes: Bytes,
    dtype: torch.dtype,
    ignored_parameters: Sequence[nn.Parameter] = (),
) -> DistributedDataParallel:
    """Wrap a module in DDP, which averages its gradients during the backward pass.

    Args:
        dtype: The dtype in which gradients are sent.
        ignored_parameters: Parameters that DDP must not reduce.
    """
    # Compare by identity: `in` would compare the tensors elementwise.
    ignored_names = [
        name
        for name, tensor in module.named_parameters()
        if any(tensor is ignored for ignored in ignored_parameters)
    ]
    set_ddp_ignored_parameters(module, ignored_names)
    ddp_module = DistributedDataParallel(
        module,
        process_group=replica_group.group,
        bucket_cap_mb=convert_to_unit(bucket_bytes, "MiB"),
        broadcast_buffers=False,
        init_sync=False,  # all ranks initialize from the same seed
    )
    needs_cast = any(parameter.dtype != dtype for parameter in module.parameters())
    if needs_cast or replica_group.transport is not None:
        # DDP requires the name `bucket` and rejects string annotations, so use a lambda.
        hook = lambda _, bucket: _cast_and_all_reduce_hook(replica_group, dtype, bucket)  # noqa: E731 - see above
        ddp_module.register_comm_hook(None, hook)
    return ddp_module


def _cast_and_all_reduce_hook(
    replica_group: ReplicaGroup, dtype: torch.dtype, bucket: dist.GradBucket
) -> torch.futures.Future[torch.Tensor]:
    """Average a bucket in `dtype`, like DDP's compression hooks."""
    gradients = bucket.buffer()
    message = gradients.to(dtype).div_(replica_group.group.size())
    future = start_all_reduce(message, replica_group)
    return future.then(partial(_copy_result, gradients))


def start_all_reduce(
    tensor: torch.Tensor, replica_group: ReplicaGroup
) -> torch.futures.Future[Any]:
    """Start summing a tensor across the replicas, and return the future."""
    group, transport, _ = replica_group
    if transport is not None and transport.handles(group):
        return transport.start_all_reduce(tensor, group)
    return dist.all_reduce(tensor, group=group, async_op=True).get_future()


def _copy_result(gradients: torch.Tensor, future: torch.futures.Future[Any]) -> torch.Tensor:
    result = future.value()
    # The backend's future holds a list of tensors, and a transport's holds the tensor.
    return gradients.copy_(result if isinstance(result, torch.Tensor) else result[0])
