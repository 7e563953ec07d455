"""Single changes of a plan that may shorten its step, each tried alone."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import log
from typing import Any

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.sharding import left_out
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.sweeping.measuring import Method
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.prediction.sweeping.predicting import Question
from rehearsal.topologies import catalogue
from rehearsal.topologies.units import Ratio

RENTED = ("a100-sxm4-80gb", "h100-sxm5-80gb", "h200-sxm-141gb", "b200-sxm-180gb")
"""Devices that replace each other: nodes of eight, with a price."""

_HALVED_OR_DOUBLED = (
    *("cluster.nodes", "parallelism.tensor", "parallelism.pipeline"),
    *("batch.micro", "batch.global", "cluster.network.adapters_per_node"),
)
_CHOICES: dict[str, tuple[Any, ...]] = {
    "parallelism.recompute": ("none", "selective", "full"),
    "parallelism.sequence": (False, True),
    "parallelism.overlap_tensor": (False, True),
    "synchronization.overlap": (False, True),
    "training.precision": ("bf16", "fp8"),
}
_LABELS = {
    "batch.global": "global batch size",
    "batch.micro": "micro-batch size",
    "cluster.network.adapters_per_node": "NICs per node",
    "cluster.network.link": "network",
    "parallelism.overlap_tensor": "TP communication overlap",
    "parallelism.pipeline": "PP size",
    "parallelism.recompute": "activation checkpointing",
    "parallelism.sequence": "sequence parallelism",
    "parallelism.tensor": "TP size",
    "parallelism.zero": "ZeRO stage",
    "synchronization.overlap": "DP communication overlap",
}
_LINKS = ("ethernet-10", "ethernet-100", "infiniband-hdr", "infiniband-ndr")
# What follows from others, and would not fit them once they change.
FOLLOWING = {"parallelism.data": None}
OF_THE_DEVICE = {"cluster.fabric": None, "cluster.profile": None}
_LEAST: Ratio = 0.015  # of the time: what moves it less is not shown


@dataclass(frozen=True, slots=True)
class Move:
    """A key that was changed alone.

    Fields:
        key: by its dotted name.
        before, after: its values.
        change: of the time that the same samples take [1].
        fits: whether the changed plan fits in memory.
    """

    key: str
    before: str
    after: str
    change: Ratio
    fits: bool


def questions(plan: Plan, method: Method, most: int) -> list[Question]:
    """At most some predictions to ask for, each of the plan with one key changed."""
    asked = [
        Question(plan, {key: value}, {**also, key: value}, method, None)
        for key, value, also in _changes(plan)
        if value != value_of(plan, key)
    ]
    return asked[:most]


def _changes(plan: Plan) -> Iterator[tuple[str, Any, Mapping[str, Any]]]:
    """Key, new value, and what has to change with it; the most likely first."""
    if value_of(plan, "cluster.device") in RENTED:
        for device in reversed(RENTED):
            yield "cluster.device", device, OF_THE_DEVICE
    for key in _HALVED_OR_DOUBLED:
        if value := value_of(plan, key):
            also = {} if key.startswith("batch") else FOLLOWING
            yield key, 2 * value, also
            yield key, value // 2 or value, also
    if links := links_of(plan):
        at = links.index(value_of(plan, "cluster.network.link"))
        for link in links[max(at - 1, 0) : at + 2]:
            yield "cluster.network.link", link, {}
    yield from ((key, v, {}) for key, values in _CHOICES.items() for v in values)
    if plan.parallelism.pipeline == 1:
        for stage in range(4):
            yield "parallelism.zero", stage, left_out(plan.parallelism, stage)


def links_of(plan: Plan) -> tuple[str, ...]:
    """Links between the nodes of a plan that could be others, the slowest first."""
    network = plan.cluster.network
    if network is None or network.bandwidth is not None or plan.cluster.nodes == 1:
        return ()
    return tuple(sorted({*_LINKS, network.link}, key=_speed))


def _speed(link: str) -> tuple[float, str]:
    return catalogue.link(link).bandwidth, link


def spoken(key: str) -> str:
    """The label of a key on the page.

    >>> spoken("cluster.network.adapters_per_node"), spoken("cluster.nodes")
    ('NICs per node', 'nodes')
    """
    return _LABELS.get(key, key.rpartition(".")[2])


def value_of(plan: Plan, key: str) -> Any:
    """Value of a dotted key; None where the plan does not have its table."""
    if key == "cluster.device":
        return plan.build_cluster().device.name  # by which the catalogue knows it
    value: Any = plan
    for name in key.split("."):
        value = getattr(value, "global_" if name == "global" else name, None)
    return value


def moves(result: Prediction, points: Sequence[Point], most: int) -> list[Move]:
    """Keys that move the time most, each once, by how far they move it.

    Args:
        result: of the plan as it is.
        points: of `questions`.
        most: keys to name.
    """
    found: dict[str, Move] = {}
    for point in points:
        if point.measures is None:
            continue
        ((key, value),) = point.settings.items()
        before = value_of(result.plan, key)
        change = result.samples_per_s / point.measures.samples_per_s - 1
        move = Move(key, _text(before), _text(value), change, point.is_feasible)
        known = found.get(key)
        if abs(change) >= _LEAST and (known is None or _gain(move) > _gain(known)):
            found[key] = move
    return sorted(found.values(), key=_merit, reverse=True)[:most]


def _merit(move: Move) -> tuple[bool, float]:
    """What can run goes first, then what moves time more: half is as far as twice."""
    return move.fits, abs(log(1 + move.change))


def _gain(move: Move) -> tuple[bool, bool, float]:
    """The same of one key, of which what saves time goes first."""
    return move.fits, move.change < 0, abs(log(1 + move.change))


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value:,}" if isinstance(value, int) else str(value)
