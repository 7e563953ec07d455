"""The axes of a sweep, and its points arranged as a grid."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from rehearsal.simulator.prediction.sweeping.points import SweepPoint, short_names


class SweepAxis(NamedTuple):
    """A swept key, or several that vary together.

    Fields:
        name: The keys' short names, joined by `+`.
        is_categorical: Whether one of the keys is.
    """

    keys: tuple[str, ...]
    name: str
    is_categorical: bool

    def label(self, point: SweepPoint) -> str:
        """Return a point's values on this axis, joined by `+`."""
        return "+".join(str(point.settings[key]) for key in self.keys)


def list_axes(
    key_groups: Sequence[tuple[str, ...]], points: Sequence[SweepPoint]
) -> list[SweepAxis]:
    """Return one axis for each group of keys that vary together."""
    names = short_names(tuple(key for group in key_groups for key in group))
    settings = [point.settings for point in points]
    return [
        SweepAxis(
            keys,
            "+".join(names[key] for key in keys),
            any(is_categorical(key, settings) for key in keys),
        )
        for keys in key_groups
    ]


def is_categorical(key: str, settings: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether a swept key has several values, and they are not all numbers."""
    values = [setting[key] for setting in settings]
    has_names = any(isinstance(value, str | bool) for value in values)
    return has_names and values.count(values[0]) < len(values)


def group_points(
    points: Iterable[SweepPoint], axes: Sequence[SweepAxis]
) -> dict[tuple[str, ...], list[SweepPoint]]:
    """Group points by their labels on `axes`, in the order of the sweep."""
    groups: dict[tuple[str, ...], list[SweepPoint]] = {}
    for point in points:
        groups.setdefault(tuple(axis.label(point) for axis in axes), []).append(point)
    return groups


class Grid(NamedTuple):
    """A sweep with the first categorical axis across, and the other axes that vary down.

    Fields:
        rows, columns: The points of each, by its labels; None where an interrupted sweep has none.
    """

    across: SweepAxis
    down: list[SweepAxis]
    rows: Mapping[tuple[str, ...], Sequence[SweepPoint | None]]
    columns: Mapping[str, Sequence[SweepPoint | None]]


def build_grid(axes: Sequence[SweepAxis], points: Sequence[SweepPoint]) -> Grid | None:
    """Arrange points as a grid; None for fewer than two categorical axes."""
    categorical = [axis for axis in axes if axis.is_categorical]
    if len(categorical) < 2:
        return None
    across = categorical[0]
    down = [axis for axis in axes if axis != across and len(group_points(points, [axis])) > 1]
    headings = dict.fromkeys(map(across.label, points))
    rows = {
        labels: list(map({across.label(point): point for point in row}.get, headings))
        for labels, row in group_points(points, down).items()
    }
    columns = dict(zip(headings, zip(*rows.values(), strict=True), strict=True))
    return Grid(across, down, rows, columns)
