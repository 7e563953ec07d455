"""Lazily computed fields for slotted dataclasses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields
from functools import partial
from typing import Any, Self, TypeVar

from rehearsal.simulator.process.garbage_collection import gc_disabled

V = TypeVar("V")


def new_lazy(cls: type[V], /, **attributes: object) -> V:
    """Create a frozen dataclass instance whose remaining fields are computed on first access.

    A lazy class keeps the dataclass's `__init__`, because `dataclasses.replace` calls it.
    """
    instance = object.__new__(cls)
    for name, value in attributes.items():
        object.__setattr__(instance, name, value)
    return instance


def compute_once(compute: Callable[[], V]) -> Callable[[], V]:
    """Like `functools.cache` for a function without arguments, but cheaper to create."""
    values: list[V] = []

    def get_value() -> V:
        if not values:
            values.append(compute())
        return values[0]

    return get_value


def forward_fields(cls: Any, get_source: Callable[[], Any]) -> dict[str, Callable[[Any], Any]]:
    """Return getters that read all fields of the dataclass `cls` from another object."""

    def read(name: str, _: object) -> Any:
        return getattr(get_source(), name)

    return {field.name: partial(read, field.name) for field in fields(cls)}


class LazyFields:
    """A mixin that computes some fields of a slotted dataclass on first access.

    The concrete subclass must declare the slot `_getters`.
    """

    __slots__ = ()
    _getters: Mapping[str, Callable[[Any], Any]]

    @classmethod
    def from_getters(
        cls, known: Mapping[str, Any], getters: Mapping[str, Callable[[Self], Any]]
    ) -> Self:
        """Create an instance with `known` field values; `getters` compute the others on access."""
        return new_lazy(cls, **known, _getters=getters)

    def __getattr__(self, name: str) -> Any:
        """Compute and store a lazy field. Python calls this only for empty slots."""
        # Without the first test, a missing slot would recurse, as during unpickling.
        if name == "_getters":
            raise AttributeError(name)
        if name not in self._getters:
            # A slotted dataclass keeps its defaults only in its fields.
            field = getattr(type(self), "__dataclass_fields__", {}).get(name)
            if field is None or field.default is MISSING:
                raise AttributeError(name)
            return field.default
        with gc_disabled():
            value = self._getters[name](self)
        object.__setattr__(self, name, value)
        return value
