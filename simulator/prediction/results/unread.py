"""Records some of whose values are worked out when somebody first reads them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Self, TypeVar

from rehearsal.simulator.process.collector import collector_paused

T = TypeVar("T", bound="Unread")
V = TypeVar("V")


def once(compute: Callable[[], V]) -> Callable[[], V]:
    """Like `functools.cache` without arguments, and much quicker to set up."""
    values: list[V] = []

    def value() -> V:
        if not values:
            values.append(compute())
        return values[0]

    return value


class Unread:
    """Adds that to a record with slots; a subclass of both has the slot `_unread`."""

    __slots__ = ()
    _unread: Mapping[str, Callable[[Any], Any]]

    @classmethod
    def made(cls, known: Mapping[str, Any], unread: Mapping[str, Callable[[Self], Any]]) -> Self:
        """A record.

        Args:
            known: values by name of their field.
            unread: what works out each other value, given the record.
        """
        record = cls.__new__(cls)
        for name, value in {**known, "_unread": unread}.items():
            object.__setattr__(record, name, value)
        return record

    def __getattr__(self, name: str) -> Any:
        """Value of a slot that is still empty; Python asks here for no other."""
        if name == "_unread" or name not in self._unread:
            raise AttributeError(name)
        with collector_paused():
            value = self._unread[name](self)
        object.__setattr__(self, name, value)
        return value
