"""The least and the most that a change of plan can gain, from the plans' keys alone.

A faster link never loses, and gains at most the factor by which it is faster. The same holds for
rarer exchanges. If the plans differ in any key without such a rule, nothing is known.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.formula import SLACK
from rehearsal.simulator.timing.measured_network_rates import crosses_assumed_rate
from rehearsal.topologies import catalogue
from rehearsal.units import Ratio

_UNBOUNDED = (0.0, inf)
_NIC_KEYS = {
    f"cluster.network.{name}" for name in ("link", "bandwidth", "latency", "nics_per_node")
}
_RATE_KEYS = {
    "cluster.sites.bandwidth",
    "synchronization.bandwidth",
    "cluster.network.sockets",
    "cluster.network.window",
}
_DELAY_KEYS = {"cluster.sites.latency", "synchronization.latency", "cluster.network.hop_latency"}
_AVERAGING_KEYS = {
    f"synchronization.{name}"
    for name in ("scheme", "period", "workers", "overlap", "fragments", "overlap_steps")
}
_PERIOD_KEY = "synchronization.period"
_UNTIMED_TABLES = {"title", "description", "run", "expect", "imported"}


def bound_error(baseline: Plan, plan: Plan, speedup: Ratio) -> tuple[Ratio, Ratio]:
    """Return the lowest and the highest possible speedup ÷ the predicted `speedup`."""
    lowest, highest = bound_speedup(baseline, plan)
    # That a faster link never loses is exact. How much it can gain is not.
    lowest = min(lowest, speedup / SLACK) if lowest < 1 else lowest
    highest = max(highest, speedup * SLACK) if highest > 1 else highest
    return lowest / speedup, highest / speedup


def bound_speedup(baseline: Plan, plan: Plan) -> tuple[Ratio, Ratio]:
    """Return the lowest and the highest possible speed of `plan` ÷ that of `baseline`."""
    if baseline.world_size != plan.world_size:
        return _UNBOUNDED
    changes = {key: (old, new) for key, old, new in _iter_changes(baseline, plan)}
    if not (baseline.is_written("batch.micro") or plan.is_written("batch.micro")):
        changes.pop("batch.micro", None)  # each plan could have chosen the other's size
    if changes.keys() - _NIC_KEYS - _RATE_KEYS - _DELAY_KEYS - _AVERAGING_KEYS:
        return _UNBOUNDED
    gains = [1.0]
    for key, (old, new) in changes.items():
        if key in _RATE_KEYS:
            gains += _list_gains(old, new)
        elif key in _DELAY_KEYS:
            gains += _list_gains(new, old)
    if changes.keys() & _NIC_KEYS:
        gains += _list_nic_gains(baseline, plan)
    lowest, highest = _bound_averaging(baseline, plan, changes.keys() & _AVERAGING_KEYS)
    # Each gain shortens another part of a message, whereas a period divides them all.
    return lowest * min(gains), highest * max(gains)


def _iter_changes(
    first: Plan | Section, second: Plan | Section, prefix: str = ""
) -> Iterator[tuple[str, object, object]]:
    """Yield each dotted key in which two plans or tables differ, with both values."""
    for name in type(first).model_fields:
        old, new = vars(first)[name], vars(second).get(name)
        if old is new or prefix + name in _UNTIMED_TABLES:
            continue
        if isinstance(old, Section) and isinstance(new, Section):
            yield from _iter_changes(old, new, f"{prefix}{name}.")
        elif old != new:
            yield prefix + name, old, new


def _list_gains(old: object, new: object) -> list[Ratio]:
    """Return the ratio of two rates, or any ratio if one of them is unset."""
    if not (isinstance(old, int | float) and isinstance(new, int | float)):
        return [*_UNBOUNDED]
    if old == new:
        return [1.0]
    return [new / old if old else inf]


def _list_nic_gains(baseline: Plan, plan: Plan) -> list[Ratio]:
    """Return the factors by which the limits of a node's NICs improve."""
    old, new = baseline.cluster.network, plan.cluster.network
    assert old and new  # noqa: PT018 - narrows types
    old_link, new_link = catalogue.get_link(old.link), catalogue.get_link(new.link)
    if old_link.kind != new_link.kind:  # another transport has other software
        return [*_UNBOUNDED]
    if crosses_assumed_rate(baseline.cluster) != crosses_assumed_rate(plan.cluster):
        return [*_UNBOUNDED]  # one line rate says little about what NCCL reaches
    rate_gain = (new.bandwidth or new_link.bandwidth) / (old.bandwidth or old_link.bandwidth)
    count_gain = new.nics_per_node / old.nics_per_node
    latencies = plan.build_cluster().network.latency, baseline.build_cluster().network.latency
    return [rate_gain, count_gain, rate_gain * count_gain, *_list_gains(*latencies)]


def _bound_averaging(baseline: Plan, plan: Plan, changed_keys: set[str]) -> tuple[Ratio, Ratio]:
    """Return the bounds on the speedup from another period, or from local steps."""
    old, new = baseline.synchronization, plan.synchronization
    if not changed_keys:
        return 1.0, 1.0
    if changed_keys == {_PERIOD_KEY} and not new.is_function:
        gain = new.period / old.period
        return min(gain, 1.0), max(gain, 1.0)
    if _averages_less_often(plan, than=baseline):
        return 1.0, inf
    if _averages_less_often(baseline, than=plan):
        return 0.0, 1.0
    return _UNBOUNDED


def _averages_less_often(plan: Plan, *, than: Plan) -> bool:
    """Return whether a plan skips all-reduces for which the other one blocks in every step."""
    rare = plan.synchronization
    frequent = than.synchronization
    is_blocking = frequent.spec.reduces_in_step and not frequent.overlap
    return is_blocking and rare.all_reduces_parameters and rare.period > 1
