"""A decorator for the immutable dataclasses that each prediction creates by the hundred."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def record(*, eq: bool = True, kw_only: bool = False) -> Callable[[type[T]], type[T]]:
    """Like `dataclass(frozen=True, slots=True)`, but only the type checker rejects assignments.

    A frozen dataclass takes four times as long to create. Public classes stay frozen.
    """
    return dataclass(slots=True, eq=eq, unsafe_hash=eq, kw_only=kw_only)
