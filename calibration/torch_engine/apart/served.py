"""Workers that push to servers and pull from them, for real, each in its own time.

`prediction/runs/schemes/asynchronous.py` and `elastic_averaging.py` have the schemes.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from rehearsal.calibration.torch_engine.apart.client import Client
from rehearsal.calibration.torch_engine.apart.exchange import read, write
from rehearsal.calibration.torch_engine.apart.ownership import elements
from rehearsal.simulator.planning.tables.index import SynchronizationSection
from rehearsal.simulator.planning.tables.schemes import ELASTICITY


class Downpour:
    """Sums of gradients for servers, which step; see `Exchange`."""

    def __init__(
        self, keys: SynchronizationSection, parameters: Sequence[nn.Parameter], client: Client
    ) -> None:
        """Begin with no gradient.

        Args:
            keys: of the plan.
            parameters: of this worker.
            client: of the servers.
        """
        self._keys, self._parameters, self._client = keys, parameters, client
        self._sum: torch.Tensor | None = None

    def __call__(self, steps: int) -> None:
        """Push, and pull, if it is time to."""
        gradients = gradients_of(self._parameters)
        self._sum = gradients if self._sum is None else self._sum + gradients
        if steps % self._keys.n_push == 0:
            self._client.push(self._sum)
            self._client.settle()
            self._sum = None
        if steps % self._keys.n_fetch == 0:
            write(self._parameters, self._client.pull(gradients))


class ElasticAveraging:
    """A worker and a centre that draw each other; see `Exchange`.

    Both move by the same difference, the worker after the gradient that it computes
    while the difference is on its way. The centre may be asked for some steps earlier.

    Source: Zhang, Choromanska and LeCun, arXiv:1412.6651, algorithm 1; its elasticity
        from memory.
    """

    def __init__(
        self,
        keys: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        client: Client,
        workers: int,
    ) -> None:
        """Begin where the centre is.

        Args:
            keys: of the plan.
            parameters: of this worker.
            client: of the centre's servers.
            workers: that draw the centre [1].
        """
        self._period, self._parameters, self._client = keys.period, parameters, client
        self._prefetch = keys.prefetch
        if self._prefetch == self._period:
            client.begin_to_pull(read(parameters))
        self._strength = ELASTICITY / workers
        self._move: torch.Tensor | None = None

    def __call__(self, steps: int) -> None:
        """Move towards the centre as found before the step, and look for it again."""
        own = read(self._parameters)
        if self._move is not None:
            own -= self._move
            write(self._parameters, own)
            self._move = None
        if steps % self._period == 0:
            if not self._prefetch:
                self._client.begin_to_pull(own)
            self._move = self._strength * (own - self._client.pulled().to(own))
            self._client.push(self._move)
        if self._prefetch and (steps + self._prefetch) % self._period == 0:
            self._client.begin_to_pull(own)


class StaleSynchronous:
    """Gradients for servers, and parameters when its own are old; see `Exchange`.

    Each push counts 1 / p, so that a step of all p workers goes as far as a synchronous
    one; so does a worker's own step between pulls.
    """

    def __init__(
        self,
        keys: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        client: Client,
        workers: int,
    ) -> None:
        """Begin with parameters that contain no step.

        Args:
            keys: of the plan.
            parameters: of this worker.
            client: of the servers.
            workers: in all [1].
        """
        self._bound, self._parameters, self._client = keys.bound, parameters, client
        self._weight, self._last = 1 / workers, read(parameters)
        self._known = 0  # steps of all workers that the parameters contain

    def __call__(self, steps: int) -> None:
        """Push, and pull if the next step needs to know more of the others."""
        gradients = gradients_of(self._parameters)
        self._client.push(gradients)
        self._last = torch.lerp(self._last, read(self._parameters), self._weight)
        if self._known < steps - self._bound:
            self._known = self._client.wait_for(steps - self._bound)
            self._last = self._client.pull(gradients)
        write(self._parameters, self._last)


class AsynchronousDiloco:
    """Changes for servers, which take outer steps along them; see `Exchange`."""

    def __init__(
        self, keys: SynchronizationSection, parameters: Sequence[nn.Parameter], client: Client
    ) -> None:
        """Note what all workers begin with.

        Args:
            keys: of the plan.
            parameters: of this worker.
            client: of the servers.
        """
        self._period, self._parameters, self._client = keys.period, parameters, client
        self._common = read(parameters)

    def __call__(self, steps: int) -> None:
        """Push the change of a period, and go on from the next outer step."""
        if steps % self._period == 0:
            self._client.push(self._common - read(self._parameters))
            self._common = self._client.pull(self._common)
            write(self._parameters, self._common)


def gradients_of(parameters: Sequence[nn.Parameter]) -> torch.Tensor:
    """Gradients of all parameters in a row."""
    return torch.cat([_gradient(parameter) for parameter in parameters])


def _gradient(parameter: nn.Parameter) -> torch.Tensor:
    """Gradient of a parameter in a row; zeros for one that no sample needed."""
    if parameter.grad is None:
        return torch.zeros_like(elements(parameter)).flatten()
    return elements(parameter, parameter.grad).flatten()
