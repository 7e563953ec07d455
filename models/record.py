"""Immutable records that are quick to create.

A frozen dataclass sets each field through `object.__setattr__`, which makes it four
times as slow to create, and a prediction creates hundreds. These are frozen for the
type checker only.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

from typing_extensions import dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def record(*, eq: bool = True, kw_only: bool = False) -> Callable[[type[T]], type[T]]:
    """Like `dataclass(frozen=True, slots=True)`, without the check at run time."""
    return dataclass(slots=True, eq=eq, unsafe_hash=eq, kw_only=kw_only)
