"""What a worker asks of its servers, each of which has a part of all parameters."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from rehearsal.calibration.torch_engine.apart.lines import (
    ANSWER,
    END,
    MEET,
    PULL,
    PUSH,
    STATES,
    TAKE,
    WAIT,
    Lines,
)
from rehearsal.calibration.torch_engine.apart.states import Rows, joined
from rehearsal.calibration.torch_engine.compression.codecs import Codec, gradient_encoder
from rehearsal.simulator.planning.tables.index import SynchronizationSection


class Client:
    """A worker's end of its lines."""

    def __init__(self, lines: Lines) -> None:
        """Begin with nothing sent."""
        self._lines = lines
        self._sent: list[dist.Work | None] = []
        self._coming = torch.empty(0)
        self._encoders: list[Codec] = []

    def compress(self, keys: SynchronizationSection) -> None:
        """Encode what is pushed to each server as the plan says, if it does."""
        if keys.compression is not None:
            lines = self._lines
            self._encoders = [gradient_encoder(keys, lines.pushed) for _ in lines.own]

    def push(self, numbers: torch.Tensor, count: int = 1) -> None:
        """Begin to send servers their parts, once the last ones have arrived.

        Args:
            numbers: a sum, one for each parameter.
            count: what it is the sum of, where servers take the mean [1].
        """
        self.push_parts(self._lines.division.parts(numbers.cpu()), count)

    def push_parts(self, parts: Sequence[torch.Tensor], count: int = 1) -> None:
        """Begin to send every server something of its own; see `push`."""
        self.settle()
        sent = [part.to(self._lines.pushed) for part in parts]
        for number, encoder in enumerate(self._encoders):
            sent[number] = encoder.encode(sent[number])
        for line, own in zip(self._lines.own, sent, strict=True):
            self._sent.append(line.begin_to_say(PUSH, count, 0))
            self._sent.append(dist.isend(own, line.peer, group=line.numbers))
            self._sent.append(line.begin_to_hear(1)[1])  # gloo's sends end too early

    def pull(self, like: torch.Tensor, updates: int = 0) -> torch.Tensor:
        """All parameters, when the last push has arrived and servers let this go on.

        Args:
            like: numbers of this kind.
            updates: that they should contain, where servers count them [1].
        """
        self.settle()
        self.begin_to_pull(like, updates)
        return self.pulled().to(like)

    def begin_to_pull(self, like: torch.Tensor, updates: int = 0) -> None:
        """Ask for all parameters behind the last push; see `pull`."""
        self._coming = torch.empty(like.shape, dtype=self._lines.pulled)
        parts = self._coming.split(self._lines.division.sizes)
        for line, part in zip(self._lines.own, parts, strict=True):
            self._sent.append(line.begin_to_say(PULL, updates, 0))
            self._sent.append(dist.irecv(part, line.peer, group=line.numbers))

    def pulled(self) -> torch.Tensor:
        """The parameters asked for last, when they are there."""
        self.settle()
        return self._lines.division.in_a_row(self._coming)

    def gathered(self, numbers: torch.Tensor) -> torch.Tensor:
        """What each thread of this worker has, in rows: this one is alone."""
        return numbers[None]

    def wait_for(self, step: int) -> int:
        """Wait until servers know that step of all workers; the value is the last."""
        return min(self._ask(WAIT, step))

    def take(self, batch: int, *, is_last: bool = False) -> int | None:
        """Next portion of a batch to compute; None if there is nothing left to do.

        Args:
            batch: its number.
            is_last: whether to wait until the batch is over, in case that a portion is
                given out again.
        """
        portion = self._ask_first(TAKE, batch, is_last)
        return None if portion < 0 else portion

    def is_first(self, batch: int, portion: int) -> bool:
        """Whether nobody else has answered a portion."""
        return bool(self._ask_first(ANSWER, batch, portion))

    def meet(self) -> None:
        """Wait until all workers that are left have come so far."""
        self.settle()
        self._ask(MEET, 0)

    def states(self) -> Rows:
        """States of the servers' optimizers."""
        self.settle()
        for line in self._lines.own:
            line.say(STATES, 0, 0)
        return joined([line.see() for line in self._lines.own], self._lines.division)

    def settle(self) -> None:
        """Wait until all that is under way has arrived, and servers have applied it."""
        for each in self._sent:
            assert each is not None, "this rank is in the group"
            each.wait()
        self._sent = []

    def close(self) -> None:
        """Tell servers that nothing more will come."""
        self.settle()
        for line in self._lines.own:
            line.say(END, 0, 0)

    def _ask(self, what: int, value: int) -> list[int]:
        """Answers of all servers."""
        for line in self._lines.own:
            line.say(what, value, 0)
        return [line.hear(1)[0] for line in self._lines.own]

    def _ask_first(self, what: int, batch: int, portion: int) -> int:
        """Answer of the first server, which coordinates."""
        line = self._lines.own[0]
        line.say(what, batch, portion)
        return line.hear(1)[0]
