"""A user's function as the value of `synchronization.scheme`."""

from __future__ import annotations

import inspect
import marshal
import pickle
import reprlib
import sys
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack
from contextvars import ContextVar
from functools import partial
from io import BytesIO
from types import CodeType, MappingProxyType
from typing import Any, Self

from typing_extensions import override

NAME_PATTERN = r"\w+\(.*\)"
"""How a plan file names a function. The parentheses set it apart from the built-in schemes."""

supplied_names: ContextVar[Mapping[str, Any]] = ContextVar("names", default=MappingProxyType({}))
"""The globals of the file that the command line has supplied, if any."""


class SchemeFunction(str):
    """The name of a generator function, such as `d_psgd()`, with a snapshot of the function.

    Reports and files see only the name. The snapshot holds the globals that the function uses, so
    later edits in a notebook do not change a plan, and other processes need not import anything.
    Two of these are equal only if their snapshots are.

    Fields:
        parameters: Whether each of the function's parameters after the worker is required.
    """

    __slots__ = ("parameters", "snapshot")
    parameters: dict[str, bool]
    snapshot: bytes

    def __new__(cls, name: str, snapshot: bytes, parameters: dict[str, bool]) -> Self:
        """Return the name with its snapshot."""
        self = super().__new__(cls, name)
        self.snapshot = snapshot
        self.parameters = parameters
        return self

    @classmethod
    def from_function(cls, function: Callable[..., Any]) -> Self:
        """Take a snapshot of a generator function, or of a `functools.partial` of one."""
        inner = function.func if isinstance(function, partial) else function
        bound = function.keywords if isinstance(function, partial) else {}
        arguments = ", ".join(f"{name}={reprlib.repr(value)}" for name, value in bound.items())
        parameters = {
            name: parameter.default is parameter.empty
            for name, parameter in [*inspect.signature(function).parameters.items()][1:]
            if parameter.kind in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}
        }
        snapshot = _pickle_by_value(function, inner.__module__)
        return cls(f"{inner.__name__}({arguments})", snapshot, parameters)

    @property
    def source_file(self) -> str:
        """The file that defines the function; a notebook's cell has a name that is no file."""
        function = self.load()
        return inspect.getfile(function.func if isinstance(function, partial) else function)

    def load(self) -> Callable[..., Generator[Any, Any, Any]]:
        """Return a copy of the function with its own globals, as a separate process has them."""
        return pickle.loads(self.snapshot)  # type: ignore[no-any-return]  # noqa: S301 - pickled here

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        """Keep the snapshot in copies and in other processes."""
        return type(self), (str(self), self.snapshot, self.parameters)

    @override
    def __eq__(self, other: object) -> bool:
        """Compare the names, and the snapshots if both have one."""
        has_same_code = not isinstance(other, SchemeFunction) or self.snapshot == other.snapshot
        return super().__eq__(other) is True and has_same_code

    @override
    def __ne__(self, other: object) -> bool:
        """Negate `__eq__`, which `str` would not."""
        return not self == other

    __hash__ = str.__hash__


def _pickle_by_value(function: Callable[..., Any], module_name: str) -> bytes:
    """Pickle a function with the code of everything that it uses from its own module."""
    import cloudpickle  # noqa: PLC0415 - only functions need it

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: object) -> Any:
            # cloudpickle would drop the file's name, which errors need. Unlike later versions of
            # marshal's format, version 2 gives equal code equal bytes.
            if isinstance(value, CodeType):
                return marshal.loads, (marshal.dumps(value, 2),)
            return super().reducer_override(value)

    module = sys.modules.get(module_name)
    file = BytesIO()
    with ExitStack() as stack:
        if module and module_name not in cloudpickle.list_registry_pickle_by_value():
            cloudpickle.register_pickle_by_value(module)
            stack.callback(cloudpickle.unregister_pickle_by_value, module)
        Pickler(file).dump(function)
    return file.getvalue()
