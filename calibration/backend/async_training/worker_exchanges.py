"""What workers push and pull after a step, in each asynchronous parameter-server scheme."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import nn

from rehearsal.calibration.backend.async_training.flat_parameters import (
    flatten_parameters,
    load_flat_parameters,
)
from rehearsal.calibration.backend.async_training.gradient_factors import (
    OperatorSlice,
    assign_operators_to_servers,
)
from rehearsal.calibration.backend.async_training.parameter_server_client import (
    ParameterServerClient,
)
from rehearsal.calibration.backend.async_training.shard_ownership import unpadded_shard
from rehearsal.calibration.backend.async_training.worker_plans import count_workers
from rehearsal.calibration.backend.models.matmul import LinearModule
from rehearsal.calibration.backend.parameter_servers.process_layout import build_process_layout
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.synchronization_schemes import EASGD_MOVING_RATE


class ServerWorker(NamedTuple):
    """What an exchange with parameter servers needs of its worker.

    Fields:
        global_plan: The plan of all workers.
        module: The worker's first stage.
        parameters: The parameters that this device sends and receives.
    """

    global_plan: ResolvedPlan
    module: nn.Module
    parameters: Sequence[nn.Parameter]
    client: ParameterServerClient


class ProjectAdamExchange:
    """Pushes linear layers' inputs and output gradients to the servers, as in Project Adam."""

    def __init__(self, worker: ServerWorker) -> None:
        global_plan, network, _, client = worker
        self._push_interval = global_plan.synchronization.n_push
        self._client = client
        self._parameters = list(network.parameters())
        model = global_plan.built_model
        num_servers = build_process_layout(global_plan).num_hosts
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
        """Every `n_push` steps, load the pulled weights, push the saved tensors and pull again."""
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
        """Yield a server's push: linear layers' inputs and output grads, other layers' grads."""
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


class DownpourExchange:
    """Pushes accumulated gradients to servers, which run the optimizer."""

    def __init__(self, worker: ServerWorker) -> None:
        global_plan, _, self._parameters, self._client = worker
        self._sync = global_plan.synchronization
        self._grad_sum: torch.Tensor | None = None

    def __call__(self, steps: int) -> None:
        """Push gradients every `n_push` steps, and pull parameters every `n_fetch` steps."""
        gradients = flatten_gradients(self._parameters)
        self._grad_sum = gradients if self._grad_sum is None else self._grad_sum + gradients
        if steps % self._sync.n_push == 0:
            self._client.push(self._grad_sum)
            self._client.wait_pending()
            self._grad_sum = None
        if steps % self._sync.n_fetch == 0:
            load_flat_parameters(self._parameters, self._client.pull(gradients))


class ElasticAveragingExchange:
    """EASGD: a worker's weights and the servers' (the center) move towards each other.

    Both move by the moving rate times their difference. The worker pushes that amount, and applies
    it locally one step later. It pulls the center `prefetch` steps in advance.

    Source: Zhang, Choromanska and LeCun, arXiv:1412.6651, algorithm 1; its elasticity
        from memory.
    """

    def __init__(self, worker: ServerWorker) -> None:
        global_plan, _, self._parameters, self._client = worker
        sync = global_plan.synchronization
        self._period = sync.period
        self._prefetch = sync.prefetch
        if self._prefetch == self._period:
            self._client.start_pull(flatten_parameters(self._parameters))
        self._moving_rate = EASGD_MOVING_RATE / count_workers(global_plan)
        self._elastic_difference: torch.Tensor | None = None

    def __call__(self, steps: int) -> None:
        """Apply the last move toward the EASGD center, and compute and push the next when due."""
        local_weights = flatten_parameters(self._parameters)
        if self._elastic_difference is not None:
            local_weights -= self._elastic_difference
            load_flat_parameters(self._parameters, local_weights)
            self._elastic_difference = None
        if steps % self._period == 0:
            if not self._prefetch:
                self._client.start_pull(local_weights)
            self._elastic_difference = self._moving_rate * (
                local_weights - self._client.finish_pull().to(local_weights)
            )
            self._client.push(self._elastic_difference)
        if self._prefetch and (steps + self._prefetch) % self._period == 0:
            self._client.start_pull(local_weights)


class StaleSynchronousExchange:
    """Pushes every gradient, and pulls when the local parameters are too stale.

    Each push and each local update is scaled by `1 / num_workers`, so that one step of all workers
    equals a synchronous step.
    """

    def __init__(self, worker: ServerWorker) -> None:
        global_plan, _, self._parameters, self._client = worker
        self._staleness_bound = global_plan.synchronization.bound
        self._step_weight = 1 / count_workers(global_plan)
        self._weights = flatten_parameters(self._parameters)
        self._min_worker_step = 0  # steps of every worker that the weights include

    def __call__(self, steps: int) -> None:
        """Push the gradients, and pull parameters if they would exceed the staleness bound."""
        gradients = flatten_gradients(self._parameters)
        self._client.push(gradients)
        # Keep only 1 / p of the local optimizer step.
        self._weights = torch.lerp(
            self._weights, flatten_parameters(self._parameters), self._step_weight
        )
        if self._min_worker_step < steps - self._staleness_bound:
            self._min_worker_step = self._client.wait_for_step(steps - self._staleness_bound)
            self._weights = self._client.pull(self._weights)
        load_flat_parameters(self._parameters, self._weights)


class AsyncDilocoExchange:
    """Pushes a worker's weight changes to servers, which run DiLoCo's outer optimizer."""

    def __init__(self, worker: ServerWorker) -> None:
        global_plan, _, self._parameters, self._client = worker
        self._period = global_plan.synchronization.period
        self._global_weights = flatten_parameters(self._parameters)

    def __call__(self, steps: int) -> None:
        """At the end of a period, push the weight change and load the new global weights."""
        if steps % self._period == 0:
            self._client.push(self._global_weights - flatten_parameters(self._parameters))
            self._global_weights = self._client.pull(self._global_weights)
            load_flat_parameters(self._parameters, self._global_weights)


def flatten_gradients(parameters: Sequence[nn.Parameter]) -> torch.Tensor:
    """Return the local gradients as one flat tensor."""
    return torch.cat([_flat_gradient(parameter) for parameter in parameters])


def _flat_gradient(parameter: nn.Parameter) -> torch.Tensor:
    """Return a parameter's flat gradient, or zeros if it has none."""
    if parameter.grad is None:
        return torch.zeros_like(unpadded_shard(parameter)).flatten()
    return unpadded_shard(parameter, parameter.grad).flatten()
