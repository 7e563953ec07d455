"""A threshold, and what a report knows about the curve that has it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal, NamedTuple

from rehearsal.simulator.prediction.results.lazy_fields import LazyFields
from rehearsal.units import Ratio

Kind = Literal["limit", "memory", "crossing", "knee"]
MAX_NAMED_CURVES = 2
MIN_NETWORK_GAIN: Ratio = 1.1
"""Below this gain in throughput, doubling a network's rate does not pay. It is a convention."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Threshold:
    """The value of a swept key at which a condition starts or stops to hold.

    The plan with this value meets the condition. The next valid value beyond it, or one 2 % beyond,
    does not. A knee in a count, such as nodes, is one of the swept values.

    Fields:
        kind: `limit`: it meets `within`. `memory`: its verdict is "fits". `crossing`: it beats
            `rival`. `knee`: doubling it gives less than 1.5 times the throughput, or 1.1 for a
            network's rate.
        key: the dotted key.
        value, low, high: the threshold and its 90 % range, in SI base units. An end is None if it
            is beyond the sweep or unknown. The safe end is `high` for a minimum, and else `low`.
            A threshold of memory has the peak's likely range, which holds less often.
        at: the values of the other swept keys.
        setting: `value` as a plan takes it, such as `"420 Gbit/s"`.
        is_minimum: whether the condition holds above the value, and not below.
        changes: further overrides that the plan needs, such as a flag that saves memory.
        rival: for a crossing, the values of the other keys on the curve that is overtaken.
    """

    kind: Kind
    key: str
    value: float
    low: float | None
    high: float | None
    at: Mapping[str, Any]
    setting: Any
    is_minimum: bool
    changes: Mapping[str, Any]
    rival: Mapping[str, Any] | None = None

    def to_json(self) -> dict[str, Any]:
        """Return the fields as JSON-serializable data."""
        return {field.name: getattr(self, field.name) for field in fields(self)}


class LazyThreshold(LazyFields, Threshold):
    """A threshold whose range waits until it is read, since that may predict further steps."""

    __slots__ = ("_getters",)


class CurveScan(NamedTuple):
    """Where one curve of a sweep meets a condition.

    Fields:
        position, rival: A position on the curve, and one on the curve that it overtakes.
        holds: Whether the condition holds at the first value.
        has_range: Whether the predictions on both sides of the thresholds have ranges.
        is_only: False if the verdict changes again after these thresholds.
        remedy: Overrides with which the rest of the curve fits in memory.
        skipped: The invalid point next to the first threshold, if the next valid one is far.
    """

    kind: Kind
    position: tuple[str, ...]
    holds: bool
    thresholds: tuple[Threshold, ...] = ()
    has_range: bool = True
    is_only: bool = True
    rival: tuple[str, ...] = ()
    remedy: Mapping[str, Any] | None = None
    skipped: Any = None


def list_thresholds(scans: Iterable[CurveScan]) -> tuple[Threshold, ...]:
    """Return the thresholds of all curves."""
    return tuple(threshold for scan in scans for threshold in scan.thresholds)
