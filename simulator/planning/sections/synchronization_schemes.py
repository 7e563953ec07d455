"""The properties of each synchronization scheme, such as all-reduce or local SGD.

Other modules query `plan.synchronization.spec` instead of comparing scheme names. Each scheme is
implemented three times, each with its own registry: timing in `prediction/workers/schemes`,
numerics in `analyses/learning/schemes`, and real execution in `calibration/backend/async_training`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from fractions import Fraction
from math import lcm
from typing import Literal, Protocol

from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction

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

EASGD_MOVING_RATE = 0.9  # EASGD's total moving rate; Zhang et al., 2015
OUTER_LEARNING_RATE = 0.7  # DiLoCo's Nesterov step; Douillard et al., 2023
OUTER_MOMENTUM = 0.9

_MAX_POST_LOCAL_SGD_CYCLE = 100  # longest repeating cycle of post-local SGD
_MessageKind = Literal["push", "pull", "broadcast", "send"]


class SchemeSettings(Protocol):
    """The `[synchronization]` keys that a synchronization scheme's properties depend on."""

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
        """Whether workers exchange with parameter servers without waiting for each other."""

    @property
    def exchanges_in_background(self) -> bool:
        """Whether parameters are averaged in the background during training steps (AD-PSGD)."""


def synchronous_period_fraction(settings: SchemeSettings) -> Fraction:
    """Return the fraction of periods that average after every step (post-local SGD).

    The plan's value is rounded to a fraction with a denominator of at most 100.
    """
    return Fraction(settings.synchronous_share).limit_denominator(_MAX_POST_LOCAL_SGD_CYCLE)


def _always(_: SchemeSettings) -> bool:
    return True


def _never(_: SchemeSettings) -> bool:
    return False


def _default_cycle_steps(settings: SchemeSettings) -> int:
    return (
        settings.period * settings.global_period * synchronous_period_fraction(settings).denominator
    )


def _softsync_gradients_per_update(settings: SchemeSettings, num_workers: int) -> int:
    return max(num_workers // (settings.softsync or num_workers), 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class SchemeSpec:
    """The properties of a synchronization scheme; callable fields take its plan settings.

    Fields:
        keys: The `[synchronization]` keys that it accepts besides the common ones.
        typical_settings: Values of those keys with which `explore` starts the scheme.
        has_independent_workers: Whether workers proceed without a barrier in each step.
        has_worker_per_site: Whether a site is one worker by default, since workers rarely exchange.
        shares_memory: Whether workers are threads that write the same weights.
        has_outer_step: Whether DiLoCo's outer optimizer applies the workers' parameter deltas.
        pushes_deltas: Whether workers push parameter differences to the servers, not gradients.
        pushes_buckets: Whether independent workers push gradient buckets during the backward pass.
        averages_updates: Whether each update is divided by the number of workers.
        servers_run_gemms: Whether parameter servers compute the gradients of dense layers.
        supports_multi_device_workers: Whether a real PyTorch run supports several devices per
            worker.
        cycle_steps: Steps after which a worker's communication pattern repeats.
        pushes_per_update: Gradients per weight update, given the number of workers.
        survives_restart: Whether the other workers continue while one restarts.
        never_waits: Whether a worker never blocks on another worker.
        variable_messages: Message kinds whose count varies from run to run.
    """

    keys: tuple[str, ...]
    typical_settings: Mapping[str, int | str] = field(default_factory=dict, compare=False)
    has_independent_workers: bool = True
    has_worker_per_site: bool = False
    shares_memory: bool = False
    has_outer_step: bool = False
    pushes_deltas: bool = False
    pushes_buckets: bool = False
    averages_updates: bool = False
    servers_run_gemms: bool = False
    supports_multi_device_workers: bool = True
    cycle_steps: Callable[[SchemeSettings], int] = _default_cycle_steps
    pushes_per_update: Callable[[SchemeSettings, int], int] = _softsync_gradients_per_update
    survives_restart: Callable[[SchemeSettings], bool] = _never
    never_waits: Callable[[SchemeSettings], bool] = _never
    variable_messages: Callable[[SchemeSettings], tuple[_MessageKind, ...]] = lambda _: ()

    @property
    def has_servers(self) -> bool:
        """Whether the scheme can use parameter servers."""
        return "servers" in self.keys

    @property
    def shares_batch(self) -> bool:
        """Whether workers take portions of one common batch as they become free."""
        return "portions" in self.keys

    @property
    def reduces_in_step(self) -> bool:
        """Whether all replicas all-reduce their gradients within each step."""
        return not self.has_independent_workers and not self.has_servers

    @property
    def pushes_in_step(self) -> bool:
        """Whether all replicas push their gradients to parameter servers within each step."""
        return not self.has_independent_workers and self.has_servers


_WORKER_KEYS = ("workers", "bandwidth", "latency")
_SERVER_KEYS = ("servers", "dedicated_servers", "server_device", "whole_variables")
HARDWARE_KEYS = frozenset({*_WORKER_KEYS, *_SERVER_KEYS})
"""The keys that say where workers and servers run, and over which links they communicate."""
_COMPRESSION_KEYS = ("compression", "compression_rank", "compression_share")
_GRADIENT_PUSH_KEYS = (*_WORKER_KEYS, *_SERVER_KEYS, *_COMPRESSION_KEYS)
_AVERAGING_KEYS = (*_WORKER_KEYS, "period", "payload", "by_layer", "outer_step")

SCHEME_SPECS: Mapping[Scheme, SchemeSpec] = {
    "all-reduce": SchemeSpec(
        keys=(*_COMPRESSION_KEYS, "compression_between_nodes"),
        has_independent_workers=False,
        pushes_per_update=lambda _, num_workers: num_workers,
    ),
    "parameter-server": SchemeSpec(
        keys=(*_SERVER_KEYS, *_COMPRESSION_KEYS, "sum_on", "pull"),
        has_independent_workers=False,
        pushes_per_update=lambda _, num_workers: num_workers,
    ),
    "asynchronous": SchemeSpec(
        keys=(*_GRADIENT_PUSH_KEYS, "softsync"),
        pushes_buckets=True,
        survives_restart=_always,
        never_waits=_always,
    ),
    "downpour": SchemeSpec(
        keys=(*_GRADIENT_PUSH_KEYS, "n_push", "n_fetch"),
        typical_settings={"n_push": 5, "n_fetch": 5},
        pushes_buckets=True,
        cycle_steps=lambda settings: lcm(settings.n_push, settings.n_fetch),
        survives_restart=_always,
        never_waits=_always,
    ),
    "sandblaster": SchemeSpec(
        keys=(*_GRADIENT_PUSH_KEYS, "n_push", "portions", "backup_portions"),
        supports_multi_device_workers=False,
        pushes_per_update=lambda settings, num_workers: settings.portions or num_workers,
        survives_restart=_always,
        # A worker pushes its partial sum at the end of a batch.
        variable_messages=lambda settings: ("push",) if settings.n_push > 1 else (),
    ),
    "stale-synchronous": SchemeSpec(
        keys=(*_GRADIENT_PUSH_KEYS, "bound"),
        typical_settings={"bound": 3},
        pushes_buckets=True,
        averages_updates=True,
        variable_messages=lambda settings: ("pull", "broadcast") if settings.bound else (),
    ),
    "backup-workers": SchemeSpec(
        keys=(*_GRADIENT_PUSH_KEYS, "backups"),
        typical_settings={"backups": 1},
        pushes_buckets=True,
        pushes_per_update=lambda settings, num_workers: num_workers - settings.backups,
        survives_restart=lambda settings: settings.backups > 0,
    ),
    "elastic-averaging": SchemeSpec(
        keys=(*_WORKER_KEYS, *_SERVER_KEYS, "period", "centre", "prefetch", "neighbors"),
        typical_settings={"period": 10},
        pushes_deltas=True,
        survives_restart=lambda settings: settings.has_central_servers,
        never_waits=_always,
    ),
    "local-sgd": SchemeSpec(
        keys=(*_AVERAGING_KEYS, "groups", "global_period", "synchronous_share"),
        typical_settings={"period": 16},
        has_worker_per_site=True,
    ),
    "diloco": SchemeSpec(
        keys=(*_AVERAGING_KEYS, "fragments", "overlap_steps"),
        typical_settings={"period": 100},
        has_worker_per_site=True,
        has_outer_step=True,
    ),
    "asynchronous-diloco": SchemeSpec(
        keys=(*_WORKER_KEYS, *_SERVER_KEYS, "period", "quorum", "grace", "dynamic_steps"),
        typical_settings={"period": 100},
        has_worker_per_site=True,
        has_outer_step=True,
        pushes_deltas=True,
        survives_restart=_always,
    ),
    "gossip": SchemeSpec(
        keys=(*_WORKER_KEYS, "exchange", "neighbors", "prefetch"),
        supports_multi_device_workers=False,
        survives_restart=lambda settings: settings.exchanges_in_background,
        never_waits=lambda settings: settings.exchanges_in_background,
        variable_messages=lambda settings: ("send",) if settings.exchanges_in_background else (),
    ),
    "hogwild": SchemeSpec(
        keys=("writes", "support", "latency"), shares_memory=True, never_waits=_always
    ),
    "project-adam": SchemeSpec(
        keys=(*_WORKER_KEYS, *_SERVER_KEYS, "n_push", "copies", "threads"),
        typical_settings={"dedicated_servers": True, "server_device": "xeon-8480"},
        servers_run_gemms=True,
        supports_multi_device_workers=False,
        cycle_steps=lambda settings: settings.n_push,
        survives_restart=_always,
        never_waits=_always,
    ),
}
FUNCTION_KEYS = (*_WORKER_KEYS, "neighbors", "arguments", "period")
_PERIODIC_FUNCTION_SPEC = SchemeSpec(keys=FUNCTION_KEYS)
_FUNCTION_SPEC = SchemeSpec(keys=FUNCTION_KEYS[:-1])
SCHEME_KEYS = frozenset(FUNCTION_KEYS).union(*(spec.keys for spec in SCHEME_SPECS.values()))
"""The `[synchronization]` keys that only some schemes accept."""


def get_scheme_spec(scheme: Scheme) -> SchemeSpec:
    """Return the properties of a built-in scheme or of a user's function."""
    if isinstance(scheme, SchemeFunction):
        return _PERIODIC_FUNCTION_SPEC if "period" in scheme.parameters else _FUNCTION_SPEC
    return SCHEME_SPECS[scheme]


def schemes_accepting(key: str) -> tuple[Scheme, ...] | None:
    """Return the built-in schemes that accept a plan key; None unless only some do."""
    return tuple(name for name, spec in SCHEME_SPECS.items() if key in spec.keys) or None
