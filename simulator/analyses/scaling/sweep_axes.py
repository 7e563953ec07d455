"""The points of a sweep as a grid, with one axis for each key that varies."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.named_variants import PLAN_KEY, VARIANT_KEY, expand_variant
from rehearsal.simulator.output.reporting.key_words import label_value, name_key, name_value
from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY, is_layout_key
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.text.swept_values import LABEL_KEYS
from rehearsal.simulator.planning.variants import (
    GPUS_KEY,
    find_kept_nics,
    is_group_size_key,
    list_foreign_keys,
)
from rehearsal.units import UnitError, parse_quantity, split_quantity

_NODES = ("cluster.nodes",)
_DEVICE = ("cluster.device",)

Position = tuple[str, ...]
"""A point's label on each axis."""
Derive = Callable[[Position, Mapping[str, Any]], tuple[PlanFile, Mapping[str, Any]]]
"""Returns the base plan of a position, and all its overrides for some swept values."""


class SweepAxis(NamedTuple):
    """A swept key, or several that vary together.

    Fields:
        index: Its place in a `Position`.
        name: How a title names it. Files and DataFrames use the `keys`.
        phrases: How a sentence names each value, by its label in a table. Numbers ascend.
        numbers: The value of each label in SI base units. Empty if the values are names.
        is_size: Whether the number sets the size of the job, so that only equal ones compete.
        keys: The dotted keys that vary along it.
    """

    index: int  # type: ignore[assignment]
    name: str
    phrases: Mapping[str, str]
    numbers: Mapping[str, float]
    is_size: bool
    keys: Sequence[str]

    @property
    def is_group_size(self) -> bool:
        """Whether the number counts the nodes of one group, so that the job is not proportional."""
        return self.is_size and any(map(is_group_size_key, self.keys))

    @property
    def is_plural(self) -> bool:
        """Whether the name is a plural, such as `NICs per node`."""
        return re.split(" per | between | in ", self.name)[0].endswith("s")

    @property
    def singular_name(self) -> str:
        """The name after `any` or `every`, such as `number of nodes`."""
        return f"number of {self.name}" if self.is_plural else self.name

    def name_value(self, value: object) -> str:
        """Return how a sentence names any value of the first key, swept or not."""
        return name_value(self.keys[0], value)

    def label_value(self, value: object) -> str:
        """Return how a table labels any value of the first key."""
        return label_value(self.keys[0], value)

    def move(self, position: Position, label: str) -> Position:
        """Return the position with another label on this axis."""
        return (*position[: self.index], label, *position[self.index + 1 :])


@dataclass(frozen=True, slots=True)
class SweepGrid:
    """The points of a sweep, by their position.

    Fields:
        points: Sweep points of training plans or of collectives, in sweep order.
        settings: The swept values of each point, by its position.
        ignored: The index of each axis whose key does not apply, with the point's position.
        constants: How a sentence names the swept values that are the same at every point.
        kept: The overrides that keep a default from jumping, for the positions that have any.
        rows: The index of each position in the rows of the result.
        derive: None if findings shall have no overrides.
    """

    axes: Sequence[SweepAxis]
    points: Mapping[Position, Any]
    settings: Mapping[Position, Mapping[str, Any]]
    ignored: Collection[tuple[int, Position]]
    constants: Sequence[str]
    kept: Mapping[Position, Mapping[str, Any]]
    rows: Mapping[Position, int] = field(default_factory=dict)
    derive: Derive | None = None

    @property
    def size_axis(self) -> SweepAxis | None:
        """The first axis that sets the size of the job."""
        return next((axis for axis in self.axes if axis.is_size), None)

    @property
    def layout_axis(self) -> SweepAxis | None:
        """The axis of the kinds of parallelism, or of variants that change only the layout."""
        for axis in self.axes:
            if [*axis.keys] == [KIND_KEY]:
                return axis
            if [*axis.keys] == [VARIANT_KEY]:
                keys = {key for each in self.settings.values() for key in each[VARIANT_KEY].changes}
                if all(map(is_layout_key, keys)):
                    return axis
        return None

    @property
    def compares_plans(self) -> bool:
        """Whether the rows are several plans, and no swept key varies."""
        return [[*axis.keys] for axis in self.axes] == [[PLAN_KEY]]

    @property
    def numeric_axis(self) -> SweepAxis | None:
        """The numeric axis with the most values; of equals, the size or else the last."""
        axes = (axis for axis in self.axes[::-1] if axis.numbers)
        return max(axes, key=lambda axis: (len(axis.numbers), axis is self.size_axis), default=None)

    @property
    def kept_by_point(self) -> list[tuple[Any, Mapping[str, Any]]]:
        """The points that have kept a default, each with those overrides."""
        return [(self.points[position], kept) for position, kept in self.kept.items()]

    def get_line(self, axis: SweepAxis, position: Position) -> dict[str, Any]:
        """Return the points that differ from a position only on one axis, by their label."""
        moved = {label: axis.move(position, label) for label in axis.phrases}
        return {label: self.points[other] for label, other in moved.items() if other in self.points}

    def group(self, axes: Sequence[SweepAxis]) -> dict[tuple[str, ...], list[Position]]:
        """Group the positions by their labels on some axes, in the order of those axes."""
        groups: dict[tuple[str, ...], list[Position]] = {}
        for position in sorted(
            self.points, key=lambda each: [[*a.phrases].index(each[a.index]) for a in axes]
        ):
            groups.setdefault(tuple(position[axis.index] for axis in axes), []).append(position)
        return groups

    def describe(self, position: Position, axes: Iterable[SweepAxis] | None = None) -> str:
        """Name a point by its values on some axes; by default, on all that apply to it."""
        if axes is None:
            axes = (axis for axis in self.axes if (axis.index, position) not in self.ignored)
        return ", ".join(merge_phrases((a.keys, a.phrases[position[a.index]]) for a in axes))

    def name_on(self, position: Position, axes: Iterable[SweepAxis]) -> str:
        """Name a point by its values on those of some axes that apply to it."""
        return self.describe(position, [a for a in axes if (a.index, position) not in self.ignored])

    def locate(self, point: Any) -> Position:
        """Return the position of a point of the grid."""
        return next(position for position, other in self.points.items() if other is point)

    def find_rows(self, positions: Iterable[Position]) -> tuple[int, ...]:
        """Return the indices of those of some positions that the result has rows for."""
        return tuple(self.rows[position] for position in positions if position in self.rows)

    def select_rows(self, positions: Iterable[Position]) -> dict[int, Any]:
        """Return the points at some positions, by the index of their row."""
        return {self.rows[position]: self.points[position] for position in positions}

    def propose(
        self,
        position: Position,
        changes: Mapping[str, Any] | None = None,
        *,
        without: SweepAxis | None = None,
    ) -> dict[str, Any]:
        """Return the `plan` and the `overrides` of a finding that proposes a point.

        Args:
            changes: Values that replace or join those of the point.
            without: An axis whose keys stay as the plan has them.
        """
        if self.derive is None:
            return {}
        dropped = {PLAN_KEY, *(without.keys if without else ())}
        settings = {k: v for k, v in self.settings[position].items() if k not in dropped}
        plan, overrides = self.derive(position, {**settings, **(changes or {})})
        return {"plan": plan, "overrides": overrides}


def merge_phrases(phrases: Iterable[tuple[Sequence[str], str]]) -> list[str]:
    """Return the phrases of some keys, with those of nodes and GPU as in `32 nodes of B200`."""
    by_keys = {tuple(keys): phrase for keys, phrase in phrases if phrase}
    if _NODES in by_keys and _DEVICE in by_keys and " or " not in by_keys[_NODES]:
        by_keys[_NODES] += f" of {by_keys.pop(_DEVICE)}"
    return [*by_keys.values()]


def build_grid(
    entries: Sequence[tuple[Mapping[str, Any], Any]],
    key_groups: Sequence[tuple[str, ...]],
    size_keys: Collection[str],
    base_plans: Sequence[PlanFile] = (),
) -> SweepGrid:
    """Arrange points, each given after its settings.

    Args:
        key_groups: The swept keys, with those that vary together in one tuple.
        size_keys: The keys that set the size of the job, besides the nodes of a group.
        base_plans: The plan from which each point was derived.
    """
    settings = [each for each, _ in entries]
    swept = [key for group in key_groups for key in group]
    size_keys = {*size_keys, *filter(is_group_size_key, swept)}
    has_count = any(dict(plan)["cluster"].gpus for plan in base_plans) and _NODES[0] not in swept
    if GPUS_KEY in swept or has_count:  # the size of a node then only spreads the same GPUs
        size_keys = size_keys - {"cluster.gpus_per_node"}
    varying = {key for key in swept if any(each[key] != settings[0][key] for each in settings)}
    causes = [*map(_find_ignored_keys, settings)]
    # A constant that only some schemes have, such as a period, goes into their labels.
    owners = {key: cause for each in causes for key, cause in each.items() if key not in varying}
    axes: list[SweepAxis] = []
    columns = []
    ignored = []
    for group in (group for group in key_groups if varying.intersection(group)):
        keys = [key for key in group if key in varying]
        shown = keys + [key for key in swept if owners.get(key) in keys]
        rows = [
            {key: each[key] for key in shown if cause.get(key) not in shown}
            for each, cause in zip(settings, causes, strict=True)
        ]
        labels = [
            _name_all(row) if shown[1:] else label_value(keys[0], row[keys[0]]) for row in rows
        ]
        values = dict(zip(labels, settings, strict=True))
        ignored += [(len(axes), row) for row, each in enumerate(causes) if {*keys} <= {*each}]
        axes.append(_build_axis(len(axes), keys, values, size_keys))
        columns.append(labels)
    positions = [tuple(column[row] for column in columns) for row in range(len(entries))]
    constants = [key for key in swept if key not in varying and owners.get(key) not in varying]
    kept = {}
    for position, each, plan in zip(positions, settings, base_plans, strict=False):
        if overrides := find_kept_nics(plan, expand_variant(each)):
            kept[position] = overrides
    return SweepGrid(
        axes,
        {position: point for position, (_, point) in zip(positions, entries, strict=True)},
        dict(zip(positions, settings, strict=True)),
        {(index, positions[row]) for index, row in ignored},
        [name_value(key, each[key]) for each in settings[:1] for key in constants],
        kept,
        {position: row for row, position in enumerate(positions)},
    )


def _find_ignored_keys(settings: Mapping[str, Any]) -> dict[str, str]:
    """Map each swept key that does not apply to the swept key whose value rules it out."""
    return {
        key: cause if cause in settings else VARIANT_KEY
        for cause, value in expand_variant(settings).items()
        for key in list_foreign_keys(cause, value)
        if key in settings
    }


def _build_axis(
    index: int,
    keys: Sequence[str],
    settings: Mapping[str, Mapping[str, Any]],
    size_keys: Collection[str],
) -> SweepAxis:
    """Build the axis of some keys, given the settings of a point for each of its labels."""
    first = next((key for key in keys if key in size_keys), keys[0])
    numbers: dict[str, float] = {}
    if LABEL_KEYS.isdisjoint(keys) and all(
        _to_number(each[key]) is not None for each in settings.values() for key in keys
    ):
        numbers = {label: _to_number(each[first]) or 0 for label, each in settings.items()}
    if len({*numbers.values()}) < len(numbers):
        numbers = {}
    labels = sorted(numbers, key=numbers.__getitem__) if numbers else list(settings)
    phrases = {}
    for label in labels:
        value = settings[label][first]
        phrases[label] = name_value(first, value) if label == label_value(first, value) else label
    name = " and ".join(map(name_key, keys)) if len(keys) <= 2 else "setting"
    return SweepAxis(index, name, phrases, numbers, bool(numbers) and first in size_keys, keys)


def _to_number(value: object) -> float | None:
    """Return a number, or a quantity such as `30 min` in SI base units; None for a name."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    with suppress(UnitError):
        return parse_quantity(str(value), split_quantity(str(value))[2])
    return None


def _name_all(values: Mapping[str, Any]) -> str:
    """Name the values of one axis, such as `diloco (2 workers, period 100)`."""
    words = list[str]()
    figures = list[str]()
    for key, value in values.items():
        if value is not None:
            is_word = isinstance(value, str) and _to_number(value) is None
            (words if is_word else figures).append(name_value(key, value))
    if words and figures:
        return f"{', '.join(words)} ({', '.join(figures)})"
    return ", ".join(words + figures) or "default"
