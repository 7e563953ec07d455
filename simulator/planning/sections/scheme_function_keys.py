"""The values of `[synchronization]` for a scheme that is a user's function."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, get_args

from typing_extensions import override

from rehearsal.parsing.toml_section import FieldCodec, InvalidValueError, OrParsed, format_value
from rehearsal.simulator.planning.sections.own_graphs import (
    GRAPH_KEYS,
    number_namesakes,
    read_graph,
)
from rehearsal.simulator.planning.sections.synchronization_schemes import Scheme
from rehearsal.simulator.primitives.scheme_functions.function import (
    NAME_PATTERN,
    SchemeFunction,
    supplied_names,
)


def to_scheme_function(value: object) -> SchemeFunction | None:
    """Return the scheme of a function, or of a name such as `d_psgd()`; None for other values.

    Raises:
        InvalidValueError: The function cannot be a scheme, or nothing supplies the name's code.
    """
    if isinstance(value, SchemeFunction):
        return value
    supplied = {f"{name}()": each for name, each in supplied_names.get().items()}
    if isinstance(value, str) and re.fullmatch(NAME_PATTERN, value):
        if not callable(supplied.get(value)):
            names = [name for name, each in supplied.items() if inspect.isgeneratorfunction(each)]
            hint = "pass a file that defines it as --scheme-file, or in Python Plan(path, scheme=f)"
            hint = f"--scheme-file has {', '.join(names)}" if names else hint
            raise InvalidValueError(f"{value} is a function, whose code no plan holds", hint)
        value = supplied[value]
    elif f"{value}()" in supplied and value not in get_args(Scheme):
        raise InvalidValueError(f"{value} is a function", f"write {value}()")
    if not callable(value):
        return None
    if not inspect.isgeneratorfunction(value) or not inspect.signature(value).parameters:
        problem = f"{getattr(value, '__name__', 'it')} is no generator function of a worker"
        raise InvalidValueError(problem, "write `def scheme(w):`, with `yield w.step()` in it")
    try:
        return SchemeFunction.from_function(value)
    except Exception as error:  # noqa: BLE001 - pickling runs the code of any object
        problem = f"the function cannot be sent to other processes: {error}"
        raise InvalidValueError(problem, "it may only use objects that can be pickled") from None


def bind_functions(key: str, values: Iterable[Any]) -> list[Any]:
    """Return the values of a key with their scheme functions or graphs under distinct names.

    Other processes then need no supplied file. Invalid values stay, for the plan to report them.
    """
    if key in GRAPH_KEYS:
        return number_namesakes([read_graph(value) or value for value in values])
    bound: list[Any] = []
    by_name: dict[str, dict[bytes, int]] = {}
    for value in values:
        function = None
        with suppress(InvalidValueError):
            function = to_scheme_function(value) if key == "synchronization.scheme" else None
        if function:
            same_name = by_name.setdefault(str(function), {})
            if number := same_name.setdefault(function.snapshot, len(same_name)):
                name = function.replace("(", f"_{number + 1}(", 1)
                function = SchemeFunction(name, function.snapshot, function.parameters)
        bound.append(function or value)
    return bound


OrFunction = OrParsed(to_scheme_function, {"type": "string", "pattern": f"^{NAME_PATTERN}$"})


class ArgumentTable(FieldCodec):
    """Marks a table of keyword arguments, stored as pairs so that the section is hashable."""

    @override
    def parse(self, table: object) -> tuple[tuple[str, Any], ...] | None:
        """Check that each value is a number, a string, a boolean or an array of those."""
        if not isinstance(table, dict):
            problem = f"expected a table of arguments, got {format_value(table)}"
            raise InvalidValueError(problem, "for example, { beta = 0.5 }")
        if "period" in table:
            raise InvalidValueError("period is a key of its own", "set synchronization.period")
        return tuple((str(name), _freeze(table[name])) for name in sorted(table, key=str)) or None

    @override
    def serialize(self, value: tuple[tuple[str, Any], ...]) -> dict[str, Any]:
        """Return the table that `parse` reads."""
        return dict(value)

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of the table."""
        return {"type": "object"}


def _freeze(value: object) -> object:
    if isinstance(value, list | tuple):
        return tuple(map(_freeze, value))
    if not isinstance(value, int | float | str):
        problem = f"expected a number, a string, a boolean or an array, got {format_value(value)}"
        raise InvalidValueError(problem, "bind other values with functools.partial")
    return value
