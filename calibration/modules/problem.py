"""A torch module and its data, as a problem that the workers of a plan learn.

problem = ModuleProblem(module, inputs, targets, target=0.3)
rehearsal.learn("plan.toml", problem=problem)
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from rehearsal.topologies.graphs.arrays import Floats, Integers

_BLOCK = 1000  # samples at once, so that a large data set needs little memory


class ModuleProblem:
    """Mean loss of a module over samples; see `simulator.learning.problems.problem`.

    The module's parameters change while workers learn; `start` has the first ones.
    """

    def __init__(  # noqa: PLR0913 - a module, its data, and what is asked of them
        self,
        module: torch.nn.Module,
        inputs: torch.Tensor,
        targets: torch.Tensor,
        *,
        loss: Callable[[torch.Tensor, torch.Tensor], torch.Tensor] = cross_entropy,
        rate: float = 1.0,
        target: float,
        name: str = "module",
    ) -> None:
        """Take a module as it is.

        Args:
            module: whose answer to some inputs the loss compares with their targets.
            inputs: a row for each sample.
            targets: the same.
            loss: mean over the samples that it is given.
            rate: of plain SGD, near the highest at which whole batches learn [1].
            target: a loss that is worth waiting for [1].
            name: for tables and pictures.

        Raises:
            ValueError: there are no samples, or not as many inputs as targets.
        """
        if not len(inputs) or len(inputs) != len(targets):
            raise ValueError(
                f"got {len(inputs)} inputs and {len(targets)} targets; each sample"
                " needs one of each"
            )
        self.name, self.rate, self.target = name, rate, target
        self.samples = len(inputs)
        self._module, self._mean_loss = module, loss
        self._inputs, self._targets = inputs, targets
        self._learnt = [each for each in module.parameters() if each.requires_grad]
        self.start: Floats = _numbers(self._learnt)

    def loss(self, parameters: Floats) -> float:
        """Loss over all samples [1]."""
        total = 0.0
        with _one_thread(), torch.no_grad():
            self._take(parameters)
            for first in range(0, self.samples, _BLOCK):
                block = torch.arange(first, min(first + _BLOCK, self.samples))
                total += float(self._loss_of(block)) * len(block)
        return total / self.samples

    def gradient(self, parameters: Floats, samples: Integers) -> Floats:
        """Gradient of the mean loss over some samples."""
        with _one_thread():
            self._take(parameters)
            value = self._loss_of(torch.from_numpy(samples))
            return _numbers(torch.autograd.grad(value, self._learnt))

    def _take(self, parameters: Floats) -> None:
        """Give the module parameters."""
        vector = torch.from_numpy(np.asarray(parameters)).to(self._learnt[0])
        vector_to_parameters(vector, self._learnt)

    def _loss_of(self, samples: torch.Tensor) -> torch.Tensor:
        """Mean loss over some samples."""
        return self._mean_loss(self._module(self._inputs[samples]), self._targets[samples])


@contextmanager
def _one_thread() -> Iterator[None]:
    """Let torch compute in one thread, as waiting for others takes longer here."""
    usual = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(usual)


def _numbers(tensors: list[torch.nn.Parameter] | tuple[torch.Tensor, ...]) -> Floats:
    """All numbers of some tensors, one after the other."""
    found: Floats = parameters_to_vector(tensors).detach().double().cpu().numpy()
    return found
