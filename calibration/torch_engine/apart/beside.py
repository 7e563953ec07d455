"""AD-PSGD for real; `simulator/prediction/runs/schemes/gossip.py` has the scheme.

Beside its steps, a worker with an odd number asks one neighbour after the other for its
parameters, gives its own, and both go on from the mean. Those with even numbers answer,
so that nobody waits in a circle. Exchanges work on copies, so no step waits for one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import product
from random import Random
from threading import Event, Lock

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.torch_engine.apart.exchange import read, write
from rehearsal.calibration.torch_engine.apart.lines import Line, make_line
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.calibration.torch_engine.processes.failures import is_lost
from rehearsal.calibration.torch_engine.recording import Recorder
from rehearsal.simulator.planning.tables.index import SynchronizationSection
from rehearsal.simulator.prediction.runs.neighbors import neighbors_of


class Beside:
    """One worker's exchanges, in threads of their own; see `Exchange`.

    Fields:
        recorder: of the step that is recorded, None in others.
    """

    def __init__(
        self,
        keys: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        groups: Groups,
        seed: int,
    ) -> None:
        """Begin to exchange.

        Args:
            keys: of the plan.
            parameters: of this worker.
            groups: of all workers, which make their lines together.
            seed: of a random graph, and of whom a worker asks next.
        """
        self.recorder: Recorder | None = None
        self._parameters = parameters
        self._begun = read(parameters).cpu()
        self._model = self._begun  # replaced as a whole, under the lock
        self._changing = Lock()
        self._free = Lock()  # one exchange at a time
        self._is_over = Event()
        count = groups.size("data")
        lines = list(_lines(keys, groups, count, seed))
        self._pool = ThreadPoolExecutor(max(len(lines), 1))
        if groups.rank % 2:
            rng = Random(f"{seed} {groups.rank}")  # noqa: S311 - no secret
            self._exchanges = [self._pool.submit(self._ask, lines, rng)]
        else:
            self._exchanges = [self._pool.submit(self._answer, line) for line in lines]

    def __call__(self, steps: int) -> None:
        """Hand over what a step has changed, and go on from what is there."""
        del steps
        change = read(self._parameters).cpu() - self._begun
        self._apply(change)
        self._begun = self._model
        write(self._parameters, self._begun)

    def close(self) -> None:
        """Ask nobody more; answer until nobody else asks."""
        self._is_over.set()
        for each in self._exchanges:
            each.result()
        self._pool.shutdown()
        write(self._parameters, self._model)

    def _apply(self, change: torch.Tensor) -> None:
        with self._changing:
            self._model = self._model + change

    def _ask(self, lines: Sequence[Line], rng: Random) -> None:
        """Exchange with one neighbour after the other."""
        left = list(lines)
        while left and not self._is_over.is_set():
            line = rng.choice(left)
            with self._free, _forgotten(line, left):
                line.say(1)
                self._mix(line)
        for line in lines:
            with _forgotten(line, left):
                line.say(0)

    def _answer(self, line: Line) -> None:
        """Exchange with a neighbour whenever it asks."""
        left = [line]
        while left:
            with _forgotten(line, left):
                if not line.listen(1)[0]:
                    return
                with self._free:
                    self._mix(line, is_asked=True)

    def _mix(self, line: Line, *, is_asked: bool = False) -> None:
        """Move towards the mean with a neighbour, keeping steps made meanwhile."""
        mine = self._model
        theirs = torch.empty_like(mine)
        if not is_asked:
            self._give(line, mine)
        dist.recv(theirs, line.peer, group=line.numbers)
        if is_asked:
            self._give(line, mine)
        self._apply((theirs - mine) / 2)

    def _give(self, line: Line, model: torch.Tensor) -> None:
        dist.send(model, line.peer, group=line.numbers)
        if self.recorder is not None:
            self.recorder.count("send", "data", 1, model.nbytes)


@contextmanager
def _forgotten(line: Line, left: list[Line]) -> Iterator[None]:
    """Time with a neighbour, which is left out from then on if it has ended."""
    try:
        yield
    except RuntimeError as error:
        if not is_lost(error):
            raise
        if line in left:
            left.remove(line)


def _lines(keys: SynchronizationSection, groups: Groups, count: int, seed: int) -> Iterator[Line]:
    """Lines of this worker to those whom it asks, or who ask it."""
    graph = neighbors_of(keys.neighbors, count, seed)
    for asking, asked in product(range(1, count, 2), range(0, count, 2)):
        if asked in graph[asking]:
            line = make_line((asking, asked), groups)
            if line is not None:
                yield line
