"""Log when one process computes, blocks, sends and receives, on the clock of rank 0.

The functions do nothing outside `run_logged`. Any thread may call them: they only append to lists.
The host runs ahead of a GPU, so the times of steps and of NCCL's messages are replaced after the
run by those of CUDA events.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.calibration.backend.processes.rank_loop import RankContext, RankFn
from rehearsal.simulator.analyses.traces.interval_union import Interval
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Bytes, Seconds

if TYPE_CHECKING:
    from torch import Tensor
    from torch.distributed import ProcessGroup

    from rehearsal.calibration.backend.timelines.gpu_clock import GpuClock, GpuMark

_MAX_WATCHERS = 512  # threads start on demand, one for each message in flight


@dataclass(slots=True)
class Transfer:
    """One end of a point-to-point message. Both ends list those of one tag in the same order.

    Fields:
        peer: The global rank of the other end.
        op: None on a connection whose ends decide it, such as that of a worker and a server.
        done: When it had arrived; only the receiver knows that.
    """

    peer: int
    tag: int
    size: Bytes
    op: Pattern | None
    posted: Seconds
    done: Seconds | None = None


@dataclass(slots=True)
class Join:
    """This process's part in a collective, or in a push or pull of a synchronous step.

    Fields:
        sizes: The bytes of each op that it consists of, as the ledger counts them.
        ranks: The global ranks of its group.
    """

    sizes: Mapping[Pattern, Bytes]
    ranks: Sequence[int]
    posted: Seconds
    done: Seconds | None = None


class AppliedPush(NamedTuple):
    """What an asynchronous server did with one bucket of a worker's push.

    Fields:
        staleness: None if it was discarded.
        num_counted: How many of its gradients count in the measured staleness.
    """

    worker: int
    tag: int
    staleness: int | None
    num_counted: int


@dataclass(slots=True)
class ActivityLog:
    """What one process has done, including its warm-up.

    Fields:
        periods: The timed steps, or periods of a relaxed scheme.
        steps: Its local steps, or the kernels of a replayed step.
        lost_steps: The indices of the `steps` whose result another worker has delivered first.
        blocked: When it waited for a message or a lock, possibly within a step.
        holds: When a worker could not go on without another. None stands for this process.
        gradient_syncs: From the last gradient of each step until all are reduced.
        updates: When it applied gradients as a server.
    """

    periods: list[Interval] = field(default_factory=list)
    steps: list[Interval] = field(default_factory=list)
    lost_steps: list[int] = field(default_factory=list)
    blocked: list[Interval] = field(default_factory=list)
    holds: dict[int | None, list[Interval]] = field(default_factory=dict)
    gradient_syncs: list[Interval] = field(default_factory=list)
    updates: list[Interval] = field(default_factory=list)
    sends: list[Transfer] = field(default_factory=list)
    receives: list[Transfer] = field(default_factory=list)
    joins: list[Join] = field(default_factory=list)
    pushes: list[AppliedPush] = field(default_factory=list)


class LoggedResult(NamedTuple):
    """The result of a rank's task, with its log."""

    result: Any
    log: ActivityLog


class _Mark(NamedTuple):
    """A point of the program: when the host passed it, and on a GPU the event that follows it."""

    time: Seconds
    on_gpu: GpuMark | None


@dataclass(slots=True)
class _Logging:
    """This process's log, and the threads that wait for its messages. Threads share it.

    Fields:
        clock_offset: How far the monotonic clock of rank 0 is ahead of this process's.
        last_gradient: When the latest gradient of the current step was ready.
        corrections: Each puts the time of a CUDA event into the log, once the run has ended.
    """

    log: ActivityLog | None = None
    watchers: ThreadPoolExecutor | None = None
    clock_offset: Seconds = 0.0
    last_gradient: _Mark | None = None
    gpu_clock: GpuClock | None = None
    corrections: list[Callable[[], None]] = field(default_factory=list)


_ACTIVE = _Logging()


def run_logged(
    rank_fn: RankFn, rank_context: RankContext, *, has_gpu: bool = False
) -> LoggedResult:
    """Run a rank's task with a log; all ranks must call this together."""
    log = ActivityLog()
    if rank_context.local_rank is not None:  # only a launcher puts ranks on several machines
        clock = import_module("rehearsal.calibration.backend.communication.clock_offset")
        _ACTIVE.clock_offset = clock.measure_clock_offset(rank_context)
    gpu_clock = None
    if has_gpu:
        gpu_clock = import_module("rehearsal.calibration.backend.timelines.gpu_clock").GpuClock(
            _now
        )
    _ACTIVE.log = log
    _ACTIVE.gpu_clock = gpu_clock
    _ACTIVE.watchers = ThreadPoolExecutor(_MAX_WATCHERS)
    try:
        result = rank_fn(rank_context)
        for correct in _ACTIVE.corrections:
            correct()
        return LoggedResult(result, log)
    finally:
        _ACTIVE.log = _ACTIVE.gpu_clock = _ACTIVE.last_gradient = None
        _ACTIVE.corrections = []
        _ACTIVE.watchers.shutdown(wait=False)


def split_logs(results: Sequence[Any]) -> tuple[list[Any], list[ActivityLog]]:
    """Return the plain results of all ranks, and their logs; no logs if any rank has none."""
    plain = [each.result if isinstance(each, LoggedResult) else each for each in results]
    logs = [each.log for each in results if isinstance(each, LoggedResult)]
    return plain, logs if len(logs) == len(results) else []


def get_log() -> ActivityLog | None:
    """Return this process's log, if it keeps one."""
    return _ACTIVE.log


def _now() -> Seconds:
    return monotonic() + _ACTIVE.clock_offset


def _mark() -> _Mark:
    clock = _ACTIVE.gpu_clock
    return _Mark(_now(), clock.mark() if clock else None)


def _add_device_interval(intervals: list[Interval], start: _Mark) -> None:
    """Log the time from a mark until the device has done all that is queued now."""
    end = _mark()
    index = len(intervals)
    intervals.append((start.time, end.time))

    def correct(first: GpuMark, last: GpuMark) -> None:
        intervals[index] = first.read(), last.read()

    if start.on_gpu and end.on_gpu:
        _ACTIVE.corrections.append(partial(correct, start.on_gpu, end.on_gpu))


@contextmanager
def _log_interval(intervals: list[Interval], since: Seconds | None = None) -> Iterator[None]:
    start = _now() if since is None else since + _ACTIVE.clock_offset
    yield
    intervals.append((start, _now()))


def log_period(since: Seconds | None = None) -> AbstractContextManager[None]:
    """Log a timed step or period, which starts now or at a time of the monotonic clock."""
    if _ACTIVE.gpu_clock:
        _ACTIVE.gpu_clock.start_period()
    return _log_interval(_ACTIVE.log.periods, since) if _ACTIVE.log else nullcontext()


@contextmanager
def log_step() -> Iterator[None]:
    """Log a local step."""
    log = _ACTIVE.log
    if log is None:
        yield
        return
    start = _mark()
    yield
    _add_device_interval(log.steps, start)


def log_kernels(start: Seconds, end: Seconds) -> None:
    """Log a part of a replayed step, between two times of the monotonic clock."""
    if log := _ACTIVE.log:
        log.steps.append((start + _ACTIVE.clock_offset, end + _ACTIVE.clock_offset))


def log_lost_step() -> None:
    """Log that the result of the latest step is discarded."""
    if log := _ACTIVE.log:
        log.lost_steps.append(len(log.steps) - 1)


def log_blocked() -> AbstractContextManager[None]:
    """Log a time in which this process cannot compute."""
    return _log_interval(_ACTIVE.log.blocked) if _ACTIVE.log else nullcontext()


def log_hold(worker: int | None = None) -> AbstractContextManager[None]:
    """Log that a worker, by default this one, cannot go on until another has caught up."""
    return _log_interval(_ACTIVE.log.holds.setdefault(worker, [])) if _ACTIVE.log else nullcontext()


def log_update() -> AbstractContextManager[None]:
    """Log that a server applies gradients."""
    return _log_interval(_ACTIVE.log.updates) if _ACTIVE.log else nullcontext()


def log_push(push: AppliedPush) -> None:
    """Log what a server has done with a push."""
    if log := _ACTIVE.log:
        log.pushes.append(push)


def watch_gradients(parameters: Iterable[Any]) -> None:
    """Note when the gradients are ready, because DDP waits for their sum within `backward`."""
    if _ACTIVE.log is None:
        return

    def note_time(_: Any) -> None:
        _ACTIVE.last_gradient = _mark()

    for parameter in parameters:
        parameter.register_post_accumulate_grad_hook(note_time)


def log_passes_end() -> None:
    """Note the end of the passes, since torch calls no hooks if it splits the backward pass."""
    if _ACTIVE.log is not None and _ACTIVE.last_gradient is None:
        _ACTIVE.last_gradient = _mark()


def log_gradient_sync() -> None:
    """Log that the gradients have been reduced."""
    if log := _ACTIVE.log:
        _add_device_interval(log.gradient_syncs, _ACTIVE.last_gradient or _mark())
        _ACTIVE.last_gradient = None


def log_send(peer: int, size: Bytes, tag: int = 0, op: Pattern | None = None) -> Transfer | None:
    """Log that this process posts a send; under NCCL, pass the entry to `watch_on_gpu`."""
    log = _ACTIVE.log
    if log is None:
        return None
    transfer = Transfer(peer, tag, size, op, _now())
    log.sends.append(transfer)
    return transfer


def log_receive(peer: int, size: Bytes, tag: int = 0, op: Pattern | None = None) -> Transfer | None:
    """Log that this process posts a receive; pass the entry to `watch` or `log_done`."""
    log = _ACTIVE.log
    if log is None:
        return None
    transfer = Transfer(peer, tag, size, op, _now())
    log.receives.append(transfer)
    return transfer


def log_join(sizes: Mapping[Pattern, Bytes], ranks: Sequence[int] = ()) -> Join | None:
    """Log that this process joins a collective; pass the entry to `watch` or `log_done`."""
    log = _ACTIVE.log
    if log is None:
        return None
    join = Join(sizes, ranks, _now())
    log.joins.append(join)
    return join


def log_done(entry: Transfer | Join | None) -> None:
    """Log that a receive or a collective has ended."""
    if entry is not None:
        entry.done = _now()


def watch(entry: Transfer | Join | None, work: Any) -> Any:
    """Return what to wait for in place of a work or a future, so that its end is logged."""
    return work if entry is None else _WatchedWork(entry, work)


def is_on_gpu(tensor: Tensor, group: ProcessGroup | None) -> bool:
    """Return whether a logged message runs on a stream, so that `watch_on_gpu` must time it."""
    return _ACTIVE.gpu_clock is not None and _ACTIVE.gpu_clock.is_on_stream(tensor, group)


def watch_on_gpu(entry: Transfer | Join | None, work: Any) -> Any:
    """Log when the GPU posts a message and when it ends, and return its work as it is."""
    clock = _ACTIVE.gpu_clock
    if entry is None or clock is None:
        return work
    posted = clock.mark()
    done = clock.mark_end(work)

    def correct(first: GpuMark, last: GpuMark) -> None:
        # Of several collectives that make up an average, the first is posted and the last ends.
        if entry.done is None:
            entry.posted = first.read()
        entry.done = last.read()

    if posted and done:
        _ACTIVE.corrections.append(partial(correct, posted, done))
    return work


class _WatchedWork:
    """Waits for a message in a thread, since its process may look at it long after it arrived.

    Gloo has no callback for a receive, and allows only one wait for it.
    """

    def __init__(self, entry: Transfer | Join, work: Any) -> None:
        def wait_for_arrival() -> None:
            work.wait()
            log_done(entry)

        assert _ACTIVE.watchers is not None, "the entry is in a log"
        self._arrival = _ACTIVE.watchers.submit(wait_for_arrival)
        # Receives may be awaited by a background thread, which blocks no step.
        self._can_block_step = isinstance(entry, Join)

    def wait(self, *_: Any) -> None:
        """Wait for the message, within the timeout of its process group."""
        is_blocked = self._can_block_step and not self._arrival.done()
        with log_blocked() if is_blocked else nullcontext():
            self._arrival.result()
