"""The parameter shard and the optimizers of one synchronous parameter server."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from rehearsal.calibration.backend.parameter_servers.tensor_slices import (
    TensorSlice,
    TensorSlices,
)
from rehearsal.calibration.backend.timelines.activity_log import log_update
from rehearsal.calibration.backend.training.optimizers import make_optimizer
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Count


class ParameterServer:
    """Stores a shard of the parameters, and updates it with one optimizer per bucket."""

    def __init__(
        self,
        plan: ResolvedPlan,
        parameters: Sequence[nn.Parameter],
        buckets: Sequence[TensorSlices],
    ) -> None:
        """Copy the initial values of the parameter slices that this server owns, on their device.

        Args:
            parameters: The parameters of the full model.
            buckets: The slices of each bucket that this server owns.
        """
        self._num_replicas = plan.parallelism.num_replicas
        self._buckets = [
            [tensor_slice for tensor_slice in bucket if tensor_slice.length] for bucket in buckets
        ]
        self._parameter_by_slice: dict[TensorSlice, nn.Parameter] = {}
        self.optimizers: list[torch.optim.Optimizer | None] = []
        for slices in self._buckets:
            for tensor_slice in slices:
                values = parameters[tensor_slice.tensor_index].detach().flatten()
                stored_values = values[tensor_slice.start : tensor_slice.end].clone()
                self._parameter_by_slice[tensor_slice] = nn.Parameter(stored_values)
            owned_parameters = [self._parameter_by_slice[tensor_slice] for tensor_slice in slices]
            self.optimizers.append(
                make_optimizer(plan, owned_parameters) if owned_parameters else None
            )

    @property
    def parameters(self) -> list[nn.Parameter]:
        """The parameter slices that this server stores, each as an `nn.Parameter`."""
        return list(self._parameter_by_slice.values())

    @property
    def num_elements(self) -> Count:
        """Number of stored parameter elements."""
        return float(sum(parameter.numel() for parameter in self.parameters))

    def update(self, bucket: int, grad_sum: Tensor) -> None:
        """Step a bucket's optimizer with the mean of all workers' gradients."""
        optimizer = self.optimizers[bucket]
        if optimizer is None:
            return
        slices = self._buckets[bucket]
        mean_grad = grad_sum / self._num_replicas
        lengths = [tensor_slice.length for tensor_slice in slices]
        for tensor_slice, grad in zip(slices, mean_grad.split(lengths), strict=True):
            parameter = self._parameter_by_slice[tensor_slice]
            parameter.grad = grad.to(parameter)
        with log_update():
            optimizer.step()
        optimizer.zero_grad(set_to_none=True)

    def read_slices(self, slices: TensorSlices, dtype: torch.dtype) -> Tensor:
        """Return the stored values of `slices`, concatenated."""
        tensors = [
            self._parameter_by_slice[tensor_slice].detach()
            for tensor_slice in slices
            if tensor_slice.length
        ]
        return torch.cat(tensors).to(dtype) if tensors else torch.empty(0, dtype=dtype)
