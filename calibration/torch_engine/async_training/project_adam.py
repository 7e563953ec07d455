"""The workers of Project Adam, which push gradient factors instead of gradients.

The factors of a linear layer are its inputs and its output gradients.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import nn

from rehearsal.calibration.modules.matmul import LinearModule
from rehearsal.calibration.torch_engine.async_training.client import ParameterServerClient
from rehearsal.calibration.torch_engine.async_training.flat_parameters import load_flat_parameters
from rehearsal.calibration.torch_engine.async_training.gradient_factors import (
    OperatorSlice,
    assign_operators_to_servers,
)
from rehearsal.calibration.torch_engine.async_training.server_schemes import flatten_gradients
from rehearsal.calibration.torch_engine.parameter_servers.process_layout import build_process_layout
from rehearsal.simulator.planning.plan import Plan


class ProjectAdamExchange:
    """Pushes the factors of several steps in the background; a `ParameterExchange`."""

    def __init__(
        self, global_plan: Plan, network: nn.Module, client: ParameterServerClient
    ) -> None:
        self._push_interval, self._client = global_plan.synchronization.n_push, client
        self._parameters = list(network.parameters())
        model, num_servers = global_plan.build_model(), build_process_layout(global_plan).num_hosts
        is_greedy = global_plan.synchronization.whole_variables
        self._slices_by_server = assign_operators_to_servers(
            model, num_servers, is_greedy=is_greedy
        )
        self._grad_sum = torch.zeros(int(model.parameters))
        all_slices = sorted(chain(*self._slices_by_server), key=lambda op_slice: op_slice.start)
        self._factors_by_offset: dict[int, list[torch.Tensor]] = {
            start: [] for start, _, linear in all_slices if linear is not None
        }
        linears = [module for module in network.modules() if isinstance(module, LinearModule)]
        # The slices are sorted by offset, which is the order of the linear modules.
        for factors, module in zip(self._factors_by_offset.values(), linears, strict=True):
            module.register_forward_hook(partial(_save_factors, factors))
        self._is_pulling = False

    def __call__(self, steps: int) -> None:
        """Load the last pulled parameters, and push the factors saved since."""
        self._grad_sum += flatten_gradients(self._parameters).cpu()
        if steps % self._push_interval:
            return
        if self._is_pulling:
            load_flat_parameters(self._parameters, self._client.finish_pull().to(self._grad_sum))
        payloads = [torch.cat([*self._iter_payload(slices)]) for slices in self._slices_by_server]
        self._client.push_shards(payloads)
        self._client.start_pull(self._grad_sum)
        self._is_pulling = True
        self._grad_sum.zero_()
        for factors in self._factors_by_offset.values():
            factors.clear()

    def _iter_payload(self, slices: Sequence[OperatorSlice]) -> Iterator[torch.Tensor]:
        """Yield a server's payload: factors of linear layers, gradients of the rest."""
        yield self._grad_sum[:0]
        for start, end, linear in slices:
            if linear is None:
                yield self._client.gather_from_threads(self._grad_sum[start:end]).mean(0)
                continue
            factors = self._factors_by_offset[start]
            # `_save_factors` appends inputs and output gradients alternately.
            inputs, output_grads = (
                self._client.gather_from_threads(
                    torch.cat([tensor.flatten().cpu() for tensor in tensors])
                )
                for tensors in (factors[::2], factors[1::2])
            )
            yield from (inputs.flatten(), output_grads.flatten() / len(output_grads))


def _save_factors(factors: list[torch.Tensor], _: Any, inputs: Any, output: torch.Tensor) -> None:
    """Save a linear layer's input and output gradient during the backward pass."""
    if output.requires_grad:
        output.register_hook(lambda output_grad: factors.extend((inputs[0].detach(), output_grad)))
