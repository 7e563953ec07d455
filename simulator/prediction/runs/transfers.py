"""Messages between workers, as rows of the communication table."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, NamedTuple

import simpy
from typing_extensions import override

from rehearsal.simulator.prediction.results.messages import Kind, Messages, Part
from rehearsal.simulator.prediction.runs.run import Run
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Pace, Worker
from rehearsal.simulator.pricing.servers import server_nodes
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.topologies.units import Bytes, BytesPerSecond, PerSecond, Seconds


class Transfer(NamedTuple):
    """One kind of message that a worker exchanges with others, or with servers.

    Fields:
        payload: what it carries, such as `parameter`.
        op: the pattern.
        workers: that take part [1].
        size: of each, over all devices of a worker [B].
        rate: messages of a worker, mean over workers [1/s].
        time: of one on idle links [s].
    """

    payload: str
    op: Pattern
    workers: int
    size: Bytes
    rate: PerSecond
    time: Seconds


@dataclass(frozen=True, slots=True)
class WorkerMessages(Messages):
    """Messages between workers, per global step: their count may be a fraction."""

    @override
    def to_json(self) -> dict[str, str | float]:
        """Plain data, with the time of one message and the steps between two."""
        period = {"each_s": self.alone_s / self.count, "every_steps": 1 / self.count}
        return Messages.to_json(self) | period


def time_alone(
    setting: Setting,
    send: Callable[[Run, Worker], Generator[simpy.Event, Any, Any]],
    number: int = -1,
) -> Seconds:
    """Time of something that one worker sends while all others are idle [s]."""
    run = Run(setting, 1)
    run.clock.run(until=run.clock.process(send(run, run.workers[number])))
    return run.clock.now


def served_time(
    setting: Setting,
    send: Callable[[Run, Worker], Generator[simpy.Event, Any, Any]],
    rates: Sequence[BytesPerSecond],
) -> Seconds:
    """Idle time of a push or pull, mean over all that the workers make [s].

    A worker on a server's node is done sooner than the others, and may make far more.

    Args:
        setting: what the run is of.
        send: makes one.
        rates: at which each worker does so [B/s].
    """
    keys, nodes = setting.keys, setting.outer.num_nodes
    colocated = 0 if keys.dedicated_servers else keys.servers or nodes
    hosts = set(server_nodes(colocated, nodes))
    kinds: dict[int, list[int]] = defaultdict(list)
    for number in range(len(rates)):
        first = number * setting.span // setting.per_node
        kinds[len(hosts.intersection(range(first, first + setting.span)))].append(number)
    times = [time_alone(setting, send, alike[-1]) for alike in kinds.values()]
    weights = [sum(rates[number] for number in alike) for alike in kinds.values()]
    return fmean(times, weights if any(weights) else None)


def sent_rate(paces: Sequence[Pace], size: Bytes) -> PerSecond:
    """Messages of some size that a worker sends, mean over workers [1/s]."""
    return fmean(pace.sent for pace in paces) / size


def received_rate(paces: Sequence[Pace], size: Bytes) -> PerSecond:
    """Messages of some size that a worker receives, mean over workers [1/s]."""
    return fmean(pace.received for pace in paces) / size


def worker_messages(
    transfers: Sequence[Transfer], devices: int, step_time: Seconds, exposed: Seconds
) -> tuple[WorkerMessages, ...]:
    """Rows of some transfers, which share the exposed time as they take time alone.

    Args:
        transfers: of a run.
        devices: of all workers [1].
        step_time: in which they process a global batch [s].
        exposed: time of a step in which exchanges block a worker [s].
    """
    used = [each for each in transfers if each.rate > 0]
    alone = [each.rate * step_time * each.time for each in used]
    total = sum(alone)
    return tuple(
        WorkerMessages(
            Kind(f"{payload} {op}", op, "data", workers, "", "", size),
            {0: Part(devices, rate * step_time)},
            time,
            exposed * (time / total if total else 1 / len(used)),
        )
        for (payload, op, workers, size, rate, _), time in zip(used, alone, strict=True)
    )
