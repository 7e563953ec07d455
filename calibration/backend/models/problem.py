"""A torch module and its data set, as a training problem for `rehearsal.learn`.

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

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray

_EVAL_BATCH_SIZE = 1000  # bounds the memory for a large data set


class ModuleProblem:
    """A torch module and a data set, whose mean loss `rehearsal.learn` minimizes.

    Training overwrites the module's parameters. `start` holds their initial values.
    """

    def __init__(  # noqa: PLR0913 - a module, its data and the training settings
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
        """Wrap a module and its data set.

        Args:
            module: Maps a batch of inputs to the outputs that `loss` reads.
            inputs: One row per sample.
            targets: One row per sample.
            loss: Returns the mean loss of a batch, given outputs and targets.
            rate: Learning rate of plain SGD, near the highest that converges with full batches.
            target: The loss at which training counts as converged.
            name: Shown in tables and plots.

        Raises:
            ValueError: There are no samples, or the numbers of inputs and targets differ.
        """
        if not len(inputs) or len(inputs) != len(targets):
            raise ValueError(
                f"got {len(inputs)} inputs and {len(targets)} targets; each sample"
                " needs one of each"
            )
        self.name = name
        self.rate = rate
        self.target = target
        self.samples = len(inputs)
        self._module = module
        self._loss_fn = loss
        self._inputs = inputs
        self._targets = targets
        self._trainable = [
            parameter for parameter in module.parameters() if parameter.requires_grad
        ]
        self.start: FloatArray = _flatten_to_numpy(self._trainable)

    def loss(self, parameters: FloatArray) -> float:
        """Return the mean loss over the full data set."""
        total = 0.0
        with _single_threaded(), torch.no_grad():
            self._load_parameters(parameters)
            for start in range(0, self.samples, _EVAL_BATCH_SIZE):
                indices = torch.arange(start, min(start + _EVAL_BATCH_SIZE, self.samples))
                total += float(self._batch_loss(indices)) * len(indices)
        return total / self.samples

    def gradient(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return the gradient of the mean loss over the given sample indices."""
        with _single_threaded():
            self._load_parameters(parameters)
            batch_loss = self._batch_loss(torch.from_numpy(samples))
            return _flatten_to_numpy(torch.autograd.grad(batch_loss, self._trainable))

    def _load_parameters(self, parameters: FloatArray) -> None:
        vector = torch.from_numpy(np.asarray(parameters)).to(self._trainable[0])
        vector_to_parameters(vector, self._trainable)

    def _batch_loss(self, indices: torch.Tensor) -> torch.Tensor:
        return self._loss_fn(self._module(self._inputs[indices]), self._targets[indices])


@contextmanager
def _single_threaded() -> Iterator[None]:
    """Run torch on one thread, since synchronizing threads costs more here."""
    previous_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(previous_threads)


def _flatten_to_numpy(tensors: list[torch.nn.Parameter] | tuple[torch.Tensor, ...]) -> FloatArray:
    vector: FloatArray = parameters_to_vector(tensors).detach().double().cpu().numpy()
    return vector
