"""What workers send each other while each does a period of steps of its own."""

from __future__ import annotations

from fractions import Fraction
from math import lcm

from rehearsal.simulator.planning.tables.index import SynchronizationSection
from rehearsal.simulator.planning.tables.value_types import Scheme
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.runs.means import mean_bytes
from rehearsal.simulator.prediction.runs.neighbors import (
    gossip_rounds,
    linked,
    neighbors_of,
)
from rehearsal.simulator.prediction.runs.schemes.asynchronous_diloco import own_periods
from rehearsal.simulator.prediction.runs.schemes.project_adam import pushed_bytes
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.primitives.workload import Pattern

_MOST_PERIODS = 100  # that are run before post-local SGD begins anew
_ASKING: frozenset[Scheme] = frozenset(
    {
        *("asynchronous", "downpour", "stale-synchronous", "backup-workers"),
        *("asynchronous-diloco", "sandblaster", "project-adam"),
    }
)


def in_step(keys: SynchronizationSection) -> Fraction:
    """Share of periods in which all take their mean in every step (post-local SGD).

    That nearest to the plan's among fractions of up to a hundred periods.
    """
    return Fraction(keys.synchronous_share).limit_denominator(_MOST_PERIODS)


def period_of(keys: SynchronizationSection) -> int:
    """Steps after which what a worker exchanges repeats itself [1]."""
    if keys.scheme == "project-adam":
        return keys.n_push
    if keys.scheme == "downpour":
        return lcm(keys.n_push, keys.n_fetch)
    return keys.period * keys.global_period * in_step(keys).denominator


def periods_of(setting: Setting) -> tuple[int, ...]:
    """Steps of each worker in a period [1]."""
    if setting.keys.dynamic_steps:
        return own_periods(setting)
    return (period_of(setting.keys),) * setting.workers.count


def asks_servers(keys: SynchronizationSection) -> bool:
    """Whether each worker pushes to servers, and pulls, whatever others do."""
    is_central = keys.scheme == "elastic-averaging" and keys.centre == "servers"
    return is_central or keys.scheme in _ASKING


def left_to_chance(keys: SynchronizationSection) -> frozenset[Pattern]:
    """Messages of which each run has another number, and `exchanged` none."""
    is_bounded = keys.scheme == "stale-synchronous" and keys.bound > 0
    if keys.exchange == "ad-psgd":
        return frozenset({"send"})
    if keys.scheme == "sandblaster" and keys.n_push > 1:
        return frozenset({"push"})  # a worker pushes what it has at the end
    return frozenset({"pull", "broadcast"} if is_bounded else ())


def exchanged(setting: Setting) -> tuple[LedgerRow, ...]:
    """Messages of all workers in a period; none where a scheme has no such count.

    A mean is one all-reduce a fragment, or layer, of as many bytes as are summed; of
    groups each has its own. Each server has a message of its own in every push and
    pull, and what a worker pulls one of its replicas gives the others.
    """
    keys, count = setting.keys, setting.workers.count
    if asks_servers(keys):
        steps, servers = period_of(keys), keys.servers or setting.plan.cluster.nodes
        pulls = pushes = count
        if keys.scheme == "downpour":
            pulls, pushes = steps // keys.n_fetch * count, steps // keys.n_push * count
        elif keys.scheme == "sandblaster":
            pushes = setting.steps_per_batch
        size = setting.gradient_bytes
        if keys.scheme == "project-adam":
            size = pushed_bytes(setting, steps * setting.plan.batch.global_ / count)
        pulled = pulls * setting.parameter_bytes
        rows = (
            *(
                [LedgerRow("broadcast", "data", pulled, pulls)]
                if setting.replicas > 1
                else []
            ),
            LedgerRow("pull", "data", pulled, pulls * servers),
            LedgerRow("push", "data", pushes * size, pushes * servers),
        )
        return tuple(row for row in rows if row.op not in left_to_chance(keys))
    if count == 1:
        return ()
    if keys.scheme in {"local-sgd", "diloco"}:
        early, periods = in_step(keys).as_integer_ratio()
        means = (keys.global_period - 1) * (keys.groups or 1) + 1
        means = early * keys.period * keys.global_period + (periods - early) * means
        size = means * mean_bytes(setting)
        pieces = keys.fragments
        if keys.by_layer:
            layers = setting.step.job.model.layers
            pieces = sum(layer.parameters > 0 for layer in layers)
        return (LedgerRow("all-reduce", "data", size, means * pieces),)
    if keys.scheme == "elastic-averaging":
        graph = linked(neighbors_of(keys.neighbors, count, setting.seed))
        pulls = sum(map(len, graph))
        return (LedgerRow("pull", "data", pulls * setting.parameter_bytes, pulls),)
    if keys.scheme == "gossip" and keys.exchange != "ad-psgd":
        graph = neighbors_of(keys.neighbors, count, setting.seed)
        sends = sum(map(len, gossip_rounds(keys.exchange, graph)[0]))
        size = sends * setting.parameter_bytes
        return (LedgerRow("send", "data", size, sends),)
    return ()
