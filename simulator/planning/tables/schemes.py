"""Facts about each synchronization scheme, one row per scheme.

Other modules ask a row (`plan.synchronization.spec`) instead of comparing names. What a
scheme does is implemented three times, each with a table of its own: timing in
`prediction/runs/schemes`, numerics in `analyses/learning/schemes`, and real execution
in `calibration/torch_engine/apart`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from fractions import Fraction
from math import lcm
from typing import Literal, Protocol

Scheme = Literal[
    "all-reduce",
    "parameter-server",
    "asynchronous",
    "downpour",
    "sandblaster",
    "stale-synchronous",
    "backup-workers",
    "elastic-averaging",
    "local-sgd",
    "diloco",
    "asynchronous-diloco",
    "gossip",
    "hogwild",
    "project-adam",
]

ELASTICITY = 0.9  # pull of the centre on all workers together; Zhang et al., 2015
OUTER_RATE = 0.7  # of DiLoCo's outer Nesterov step; Douillard et al., 2023
OUTER_MOMENTUM = 0.9

_MOST_PERIODS = 100  # that are run before post-local SGD begins anew
_Message = Literal["push", "pull", "broadcast", "send"]


class Keys(Protocol):
    """The keys of `[synchronization]` on which facts depend."""

    n_push: int
    n_fetch: int
    period: int
    global_period: int
    synchronous_share: float
    bound: int
    backups: int
    softsync: int | None
    portions: int | None

    @property
    def has_central_servers(self) -> bool:
        """Whether each worker pushes to servers and pulls, whatever others do."""

    @property
    def exchanges_in_background(self) -> bool:
        """Whether parameters are averaged continuously, overlapped with the steps."""


def synchronous_periods(keys: Keys) -> Fraction:
    """Share of periods in which all take their mean in every step (post-local SGD).

    That nearest to the plan's among fractions of up to a hundred periods.
    """
    return Fraction(keys.synchronous_share).limit_denominator(_MOST_PERIODS)


def _always(_: Keys) -> bool:
    return True


def _never(_: Keys) -> bool:
    return False


def _period(keys: Keys) -> int:
    return keys.period * keys.global_period * synchronous_periods(keys).denominator


def _softsync(keys: Keys, workers: int) -> int:
    return max(workers // (keys.softsync or workers), 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class SchemeSpec:
    """Facts about one scheme; those that depend on its keys are functions of them.

    Fields:
        keys: of `[synchronization]` that it accepts, apart from those of all schemes.
        is_relaxed: whether workers go on without waiting for all in every step.
        shares_memory: whether workers are threads that write the same weights.
        has_outer_step: whether DiLoCo's outer optimizer applies the workers' changes.
        averages_updates: whether each of p workers' updates counts 1 / p.
        servers_multiply: whether servers compute gradients of fully connected layers.
        runs_multi_device: whether a real run supports workers of several devices.
        period: steps after which what a worker exchanges repeats [1].
        pushes_per_update: gradients that make one update, given the workers [1].
        survives_restart: whether the others go on while one worker restarts.
        never_waits: whether a worker goes on whatever the others do.
        variable_messages: kinds whose number differs from run to run.
    """

    keys: tuple[str, ...]
    is_relaxed: bool = True
    shares_memory: bool = False
    has_outer_step: bool = False
    averages_updates: bool = False
    servers_multiply: bool = False
    runs_multi_device: bool = True
    period: Callable[[Keys], int] = _period
    pushes_per_update: Callable[[Keys, int], int] = _softsync
    survives_restart: Callable[[Keys], bool] = _never
    never_waits: Callable[[Keys], bool] = _never
    variable_messages: Callable[[Keys], tuple[_Message, ...]] = lambda _: ()

    @property
    def has_servers(self) -> bool:
        """Whether it can use parameter servers."""
        return "servers" in self.keys

    @property
    def reduces_in_step(self) -> bool:
        """Whether all replicas all-reduce their gradients within each step."""
        return not self.is_relaxed and not self.has_servers

    @property
    def pushes_in_step(self) -> bool:
        """Whether all replicas push their gradients to servers within each step."""
        return not self.is_relaxed and self.has_servers


_WORKERS = ("workers", "bandwidth", "latency")
_SERVERS = ("servers", "dedicated_servers", "server_device", "whole_variables")
_COMPRESSION = ("compression", "compression_rank", "compression_share")
_PUSHING = (*_WORKERS, *_SERVERS, *_COMPRESSION)
_MEANS = (*_WORKERS, "period", "payload", "by_layer")

SPECS: Mapping[Scheme, SchemeSpec] = {
    "all-reduce": SchemeSpec(
        keys=(*_COMPRESSION, "compression_between_nodes"),
        is_relaxed=False,
        pushes_per_update=lambda _, workers: workers,
    ),
    "parameter-server": SchemeSpec(
        keys=(*_SERVERS, *_COMPRESSION, "sum_on", "pull"),
        is_relaxed=False,
        pushes_per_update=lambda _, workers: workers,
    ),
    "asynchronous": SchemeSpec(
        keys=(*_PUSHING, "softsync"), survives_restart=_always, never_waits=_always
    ),
    "downpour": SchemeSpec(
        keys=(*_PUSHING, "n_push", "n_fetch"),
        period=lambda keys: lcm(keys.n_push, keys.n_fetch),
        survives_restart=_always,
        never_waits=_always,
    ),
    "sandblaster": SchemeSpec(
        keys=(*_PUSHING, "n_push", "portions", "backup_portions"),
        runs_multi_device=False,
        pushes_per_update=lambda keys, workers: keys.portions or workers,
        survives_restart=_always,
        # At the end of a batch a worker pushes what it has.
        variable_messages=lambda keys: ("push",) if keys.n_push > 1 else (),
    ),
    "stale-synchronous": SchemeSpec(
        keys=(*_PUSHING, "bound"),
        averages_updates=True,
        variable_messages=lambda keys: ("pull", "broadcast") if keys.bound else (),
    ),
    "backup-workers": SchemeSpec(
        keys=(*_PUSHING, "backups"), pushes_per_update=lambda keys, workers: workers - keys.backups
    ),
    "elastic-averaging": SchemeSpec(
        keys=(*_WORKERS, *_SERVERS, "period", "centre", "prefetch", "neighbors"),
        survives_restart=lambda keys: keys.has_central_servers,
        never_waits=_always,
    ),
    "local-sgd": SchemeSpec(keys=(*_MEANS, "groups", "global_period", "synchronous_share")),
    "diloco": SchemeSpec(keys=(*_MEANS, "fragments", "overlap_steps"), has_outer_step=True),
    "asynchronous-diloco": SchemeSpec(
        keys=(*_WORKERS, *_SERVERS, "period", "quorum", "grace", "dynamic_steps"),
        has_outer_step=True,
        survives_restart=_always,
    ),
    "gossip": SchemeSpec(
        keys=(*_WORKERS, "exchange", "neighbors", "prefetch"),
        runs_multi_device=False,
        survives_restart=lambda keys: keys.exchanges_in_background,
        never_waits=lambda keys: keys.exchanges_in_background,
        variable_messages=lambda keys: ("send",) if keys.exchanges_in_background else (),
    ),
    "hogwild": SchemeSpec(
        keys=("writes", "support", "latency"), shares_memory=True, never_waits=_always
    ),
    "project-adam": SchemeSpec(
        keys=(*_WORKERS, *_SERVERS, "n_push", "copies", "threads"),
        servers_multiply=True,
        runs_multi_device=False,
        period=lambda keys: keys.n_push,
        survives_restart=_always,
        never_waits=_always,
    ),
}


def schemes_with(key: str) -> tuple[Scheme, ...] | None:
    """Schemes that accept a key of `[synchronization]`; None for all."""
    return tuple(name for name, spec in SPECS.items() if key in spec.keys) or None
