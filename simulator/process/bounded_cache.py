"""A cache whose limit is on the memory of its entries, and not on their number."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from functools import wraps
from typing import Any, ParamSpec, TypeVar

from rehearsal.units import Bytes

_P = ParamSpec("_P")
_T = TypeVar("_T")

_BYTES_PER_ENTRY: Bytes = 5e3


class BoundedCache:
    """Results by key. Beyond `max_bytes`, the least recently used are dropped.

    The limit is on bytes, because an entry takes from a kilobyte to a hundred megabytes.
    """

    def __init__(self, max_bytes: Bytes) -> None:
        self._max_bytes = max_bytes
        self._entries: OrderedDict[Hashable, tuple[Any, Bytes]] = OrderedDict()
        self._num_bytes: Bytes = 0.0

    def look_up(
        self,
        key: Hashable,
        compute: Callable[[], _T],
        count_bytes: Callable[[_T], Bytes] = lambda _: 0.0,
    ) -> _T:
        """Return the result for a key, and compute it first if it is missing.

        Args:
            count_bytes: Estimates the memory of a large result.
        """
        entry: tuple[_T, Bytes] | None = self._entries.pop(key, None)
        if entry is None:
            result = compute()
            entry = result, _BYTES_PER_ENTRY + count_bytes(result)
            self._make_room(entry[1])
        self._entries[key] = entry
        return entry[0]

    def keep(
        self, count_bytes: Callable[[Any], Bytes]
    ) -> Callable[[Callable[_P, _T]], Callable[_P, _T]]:
        """Return a decorator for a function whose result depends only on its arguments."""

        def decorate(function: Callable[_P, _T]) -> Callable[_P, _T]:
            @wraps(function)
            def call_once(*args: _P.args, **kwargs: _P.kwargs) -> _T:
                key = (function, args, *kwargs.items())
                result: _T = self.look_up(key, lambda: function(*args, **kwargs), count_bytes)
                return result

            return call_once

        return decorate

    def _make_room(self, num_bytes: Bytes) -> None:
        self._num_bytes += num_bytes
        while self._entries and self._num_bytes > self._max_bytes:
            _, (_, freed_bytes) = self._entries.popitem(last=False)
            self._num_bytes -= freed_bytes

    def cache_clear(self) -> None:
        """Drop all entries, as the method of `functools.lru_cache` does."""
        self._entries.clear()
        self._num_bytes = 0.0
