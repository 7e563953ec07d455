"""Ranks as processes of this one: started together, given tasks, ended together.

    with World(slots(4)) as world:
        results = world.run(task)

None outlives its world: it ends them, the kernel does if this process is killed.
"""

from __future__ import annotations

import os
import pickle
import signal
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple, Self

from rehearsal.calibration.torch_engine.errors import RankError, RunError, UnrunnableError
from rehearsal.calibration.torch_engine.processes.failures import Death, Failure, blame, ended, hung
from rehearsal.calibration.torch_engine.processes.fork_client import fork_client, last_words
from rehearsal.calibration.torch_engine.processes.rank import Session, Task
from rehearsal.calibration.torch_engine.processes.slots import Slot
from rehearsal.topologies.units import Seconds

_AFTER: Seconds = 1.0  # for other ranks to say what they see of a failure
_LEAVE: Seconds = 5.0  # for ranks to end by themselves


class Limits(NamedTuple):
    """How long things may take.

    Fields:
        waiting: of one rank for another in a message [s].
        silence: of all ranks together, between two signs of life [s].
    """

    waiting: Seconds = 60.0
    silence: Seconds = 300.0


class _Rank(NamedTuple):
    """One rank: its process, a file that shows its end, and what it prints."""

    process: int
    file: int
    errors: int
    connection: Connection[Any, Any]


class World:
    """Processes that run tasks together; a context manager.

    Fields:
        slots: where each rank is.
    """

    def __init__(
        self,
        places: Sequence[Slot],
        *,
        limits: Limits = Limits(),  # noqa: B008 - immutable
        hint: Callable[[], str] = str,
    ) -> None:
        """Prepare a world; no process is started yet.

        Args:
            places: of the ranks.
            limits: how long a task may wait.
            hint: asked after a failure, for what else to say of it.
        """
        self.slots = tuple(places)
        self._limits, self._hint = limits, hint
        self._ranks: list[_Rank] = []

    def __enter__(self) -> Self:
        """Start the ranks."""
        try:
            for rank, slot in enumerate(self.slots):
                self._ranks.append(_start(rank, len(self.slots), slot))
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """End the ranks, at once if something went wrong."""
        self.close(at_once=kind is not None)

    @property
    def processes(self) -> tuple[int, ...]:
        """Process numbers of the ranks."""
        return tuple(rank.process for rank in self._ranks)

    def run(self, task: Task, *, backend: str = "gloo", spared: Collection[int] = ()) -> list[Any]:
        """Results of a task on each rank, run by all in one process group.

        Args:
            task: a function of a module, or a `partial` of one.
            backend: of torch.distributed.
            spared: ranks that may end while the others go on, as long as one of them
                is left; the result of one that did is a `Death`.

        Raises:
            RankError: another rank failed; no rank is left then.
            UnrunnableError: a rank refused its input; nor is one left then.
        """
        if not self._ranks:
            raise RunError("no ranks are running; use the World inside its `with` block")
        descriptor, store = tempfile.mkstemp(prefix="rehearsal-")
        os.close(descriptor)
        try:
            session = Session(store, backend, self._limits.waiting)
            message = pickle.dumps((task, session))
            watch = _Watch(self._ranks, spared)
            for number, rank in enumerate(self._ranks):
                with suppress(OSError):  # its end says more than a broken pipe
                    rank.connection.send_bytes(message)
                watch.places[number] = ""
            return self._answers(watch)
        except BaseException:
            self.close(at_once=True)
            raise
        finally:
            Path(store).unlink(missing_ok=True)

    def close(self, *, at_once: bool = False) -> None:
        """End the ranks; harmless if repeated.

        Args:
            at_once: kill them; else they end by themselves.
        """
        ranks, self._ranks = self._ranks, []
        for rank in ranks:
            rank.connection.close()
        if not at_once:
            _await_end(ranks, _LEAVE)
        for rank in ranks:
            with suppress(ProcessLookupError):
                signal.pidfd_send_signal(rank.file, signal.SIGKILL)
        _await_end(ranks, _LEAVE)
        for rank in ranks:
            with suppress(RunError):
                fork_client().code(rank.process)
            os.close(rank.file)
            os.close(rank.errors)

    def _answers(self, watch: _Watch) -> list[Any]:
        """Results of all ranks.

        Raises:
            RankError: one of them failed.
        """
        hosts = [slot.host for slot in self.slots]
        while watch.places:
            limit = self._limits.silence
            if watch.failures:
                # Who began to wait later says so later; who never does, hangs.
                is_late = any(failure.is_late for failure in watch.failures.values())
                limit = _AFTER + (self._limits.waiting if is_late else 0)
            if watch.listen(limit):
                continue
            if not watch.failures:
                why = f"no rank responded for {limit:g} s"
                raise self._hinted(hung(watch.places, hosts, why))
            break
        if watch.failures:
            waited = self._limits.waiting
            raise self._hinted(blame(watch.failures, watch.places, hosts, waited))
        if watch.deaths and not watch.results.keys() & watch.spared:
            waited = self._limits.waiting
            raise self._hinted(blame(watch.deaths, {}, hosts, waited))
        return [watch.result(rank) for rank in range(len(self.slots))]

    def _hinted(self, error: RankError) -> RankError:
        hint = self._hint()
        return RankError(f"{error}; {hint}", error.rank, error.trace) if hint else error


class _Watch:
    """What is known of the ranks of one task.

    Fields:
        places: where ranks are that have not answered, by rank.
        results: pickled, by rank.
        failures: by rank, in the order in which they came.
        spared: ranks that may end.
        deaths: of these, in the same order.
    """

    def __init__(self, ranks: Sequence[_Rank], spared: Collection[int]) -> None:
        self._ranks, self.spared = ranks, frozenset(spared)
        self.deaths: dict[int, Failure] = {}
        self.places: dict[int, str] = {}
        self.results: dict[int, bytes] = {}
        self.failures: dict[int, Failure] = {}
        self._since = time.monotonic()

    def listen(self, limit: Seconds) -> bool:
        """Hear what ranks say, or wait until a time after the last news; say which."""
        left = self._since + limit - time.monotonic()
        sources: dict[Any, int] = {}
        for number in self.places:
            rank = self._ranks[number]
            sources |= {rank.connection: number, rank.file: number}
        ready = wait(list(sources), max(0.0, left))
        numbers = {sources[source] for source in ready}
        for number in numbers:
            self._hear(number)
        if numbers and not self.failures:
            self._since = time.monotonic()
        return bool(numbers)

    def result(self, number: int) -> Any:
        """What a rank answered, or how it ended."""
        if number in self.deaths:
            return Death(number, ended(self.deaths[number].code or 0))
        return pickle.loads(self.results[number])  # noqa: S301 - our own ranks'

    def _hear(self, number: int) -> None:
        """Take one message of a rank, or its end."""
        rank = self._ranks[number]
        try:
            kind, content = pickle.loads(rank.connection.recv_bytes())  # noqa: S301 - same
        except (EOFError, OSError):
            code = fork_client().code(rank.process)
            kind, content = "end", Failure(last_words(rank.errors), code=code)
        if kind == "place":
            self.places[number] = content
            return
        self.places.pop(number)
        if kind == "result":
            self.results[number] = content
            return
        if kind == "refusal":
            raise UnrunnableError(content)
        if kind == "end" and number in self.spared:
            self.deaths[number] = content
            return
        failure = content if kind == "end" else Failure(*content)
        if not self.failures:
            self._since = time.monotonic()
        self.failures[number] = failure


def _start(rank: int, size: int, slot: Slot) -> _Rank:
    """Start one rank."""
    ours, theirs = Pipe()
    errors = os.memfd_create(f"rank{rank}")
    with theirs:
        process = fork_client().start(rank, size, slot, theirs.fileno(), errors)
    try:
        file = os.pidfd_open(process)
    except ProcessLookupError:
        name = f"rank {rank} ({slot.host})"
        raise RunError(f"{name}: exited during startup: {last_words(errors)}") from None
    return _Rank(process, file, errors, ours)


def _await_end(ranks: Sequence[_Rank], limit: Seconds) -> None:
    """Wait until ranks have ended, or a time is over."""
    until = time.monotonic() + limit
    left = [rank.file for rank in ranks]
    while left and (time.monotonic() < until):
        for file in wait(left, max(0.0, until - time.monotonic())):
            left.remove(file)  # type: ignore[arg-type]  # we gave numbers
