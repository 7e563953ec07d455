"""The priced workload as flat lists, read by both engines.

Both engines answer the same recursion. For op i with rank set R(i):

    ready_i = max over everything before it (its streams and `after`) of end
    host_i  = max over R(i) of the host's free time (and ready_i, if the host waits)
    end_i   = max(ready_i + busy_i, host_i + issued_i)
    the host of each rank in R(i) is then free its host time of i later: after host_i
    if it waits, else after it was free before; it does not wait for other ranks

Where messages slow the kernels beside them (`Pace`), `busy_i` of kernels is stretched:
they begin at max(ready_i, host_i), and progress at 1 / (1 + κ) of their rate while a
message of another stream of their rank is under way, be it one or several. Where
devices are threads that share C cores, of which messages under way need D, the k
kernels under way progress at (C - D) / k of that when they are more; this is of the
event engine only, as is all that ranks share.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from operator import add
from typing import NamedTuple

from rehearsal.simulator.engines.order import Run, order_of
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.pricing.price import Price
from rehearsal.simulator.primitives.workload import Body, Workload
from rehearsal.topologies.units import Count, Ratio, Seconds


class Pace(NamedTuple):
    """How messages slow the kernels beside them, and kernels each other.

    A message is under way for the last `busy` seconds before its end. Kernels and
    messages in a row on one stream are taken to be mixed evenly: such an op is slowed
    by the kernels' share.

    Limits: kernels do not slow messages; where a host is late, gaps between kernels
    are taken to absorb what they lose. A folded op says less of either than its parts,
    so that folding changes answers, by a fraction of a percent.

    Fields:
        slowdown: κ [1].
        kernels: share of an op's device time that messages beside it slow [1].
        is_message: whether the op slows kernels of its ranks; pushes and pulls do not,
            which engines copy and no kernels do.
        cores: that all ranks share; infinite where each device is one of its own [1].
        is_in_turn: whether kernels and messages of a rank wait for each other, so that
            there may be nothing to slow.
        runs: of messages for which that does not say it; see `Dependencies`.
    """

    slowdown: Ratio
    kernels: list[Ratio]
    is_message: list[bool]
    cores: Count = inf
    is_in_turn: bool = False
    runs: Sequence[Run] = ()


@dataclass(frozen=True, slots=True, eq=False)
class Graph:
    """Index-based dependencies and durations; op i is `workload.ops[i]`.

    Fields:
        busy, issued, host: the three numbers of each op's price [s].
        successors: ops that wait for the end of op i.
        num_before: how many ends op i waits for [1].
        programs: ops of each rank in the order its host issues them.
        ranks: ranks of each op.
        host_waits: whether the host blocks on op i.
        pace: how messages slow kernels; None if they do not.
        visits: the ops in a topological order that contains each program, as far as
            there is one. It holds for any prices; the longest path fills it in.
    """

    busy: list[float]
    issued: list[float]
    host: list[float]
    successors: Sequence[Sequence[int]]
    num_before: list[int]
    programs: list[list[int]]
    ranks: list[tuple[int, ...]]
    host_waits: list[bool]
    pace: Pace | None = None
    visits: list[int] = field(default_factory=list)

    def missing(self) -> list[int]:
        """Number of ends that each op still waits for, its hosts' too [1]."""
        return list(map(add, self.num_before, map(len, self.ranks)))


@dataclass(frozen=True, slots=True, eq=False)
class Times:
    """When each op was ready and when it ended; index i is op i.

    Fields:
        ready: everything before it finished [s].
        end: finished [s].
        under_way: how long messages on shared links took, host apart, by op [s].
        slowed: how much later ops ended for the messages beside them, by op [s].
        crowded: how much later for the kernels that shared their cores, by op [s].
        host_start: when the last of its hosts began to issue it [s].
    """

    ready: list[float]
    end: list[float]
    under_way: Mapping[int, Seconds] = field(default_factory=dict)
    slowed: Mapping[int, Seconds] = field(default_factory=dict)
    crowded: Mapping[int, Seconds] = field(default_factory=dict)
    host_start: Sequence[Seconds] = ()


class DeadlockError(Infeasible):
    """No op can start although some have not run; names of the first few."""


def build_graph(
    workload: Workload, prices: dict[Body, Price], slowdown: Ratio = 0.0, cores: Count = inf
) -> Graph:
    """Graph of `workload`, with stream order written out as edges.

    Args:
        workload: the ops.
        prices: of their bodies.
        slowdown: κ, of kernels while a message of their rank is under way [1].
        cores: that all ranks share [1].
    """
    order = order_of(workload)
    wiring = order.dependencies
    of_bodies = [prices[body] for body in order.bodies]
    busy = [float(price.busy) for price in of_bodies]
    issued = [float(price.issued) for price in of_bodies]
    host = [float(price.host) for price in of_bodies]
    return Graph(
        order.by_op(busy),
        order.by_op(issued),
        order.by_op(host),
        wiring.successors,
        wiring.num_before,
        wiring.programs,
        wiring.ranks,
        wiring.host_waits,
        make_pace(workload, of_bodies, slowdown, cores),
        wiring.visits,
    )


def make_pace(
    workload: Workload, prices: Sequence[Price], slowdown: Ratio, cores: Count = inf
) -> Pace | None:
    """Slowdown of a workload's kernels, or None if nothing slows them.

    Args:
        workload: the ops.
        prices: of every body, in their order.
        slowdown: κ [1].
        cores: that all ranks share [1].
    """
    order = order_of(workload)
    wiring = order.dependencies
    if not slowdown and cores == inf:
        return None
    kernels = order.by_kernel([_slowed_share(price) for price in prices])
    return Pace(slowdown, kernels, order.is_message, cores, wiring.is_in_turn, wiring.runs)


def _slowed_share(price: Price) -> Ratio:
    """Share of a run's device time that messages beside it would slow.

    Its kernels, but for those that a message of its own slows already.
    """
    if not price.busy:
        return 0.0
    return float((price.compute - price.hidden) / price.busy)


def raise_deadlock(workload: Workload, end: list[float]) -> None:
    """Raise DeadlockError naming ops that never ran (their end is negative)."""
    stuck = [op.name for op, time in zip(workload.ops, end, strict=True) if time < 0]
    shown = ", ".join(stuck[:5])
    raise DeadlockError(f"{len(stuck)} ops can never start (deadlock); the first are {shown}")
