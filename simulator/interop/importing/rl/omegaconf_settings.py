"""Resolve the interpolations of an OmegaConf config."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_float

_INNERMOST_INTERPOLATION = re.compile(r"\$\{(?:([\w.]+):)?([^${}]*)\}")
_MAX_SUBSTITUTIONS = 32  # per value, so that cyclic references terminate
_MAX_VALUE_LENGTH = 1000


class OmegaConfSettings(TrackedSettings):
    """The dotted settings of verl or NeMo-RL, with `${...}` resolved.

    Args:
        config: The values of a config file or a log, most of which are defaults.
        overrides: The values of the command line, or others that the user chose.
    """

    def __init__(self, config: Mapping[str, Any], overrides: Mapping[str, Any]) -> None:
        values = {**config, **overrides}
        resolved = {name: _resolve(name, values) for name in values}
        super().__init__(resolved, config.keys() - overrides.keys())


def _resolve(name: str, values: Mapping[str, Any]) -> Any:
    """Return a value with its interpolations replaced, as far as they are known."""
    value = values[name]
    if not isinstance(value, str):
        return value
    text = _make_references_absolute(value.strip("'\""), name)
    for _ in range(_MAX_SUBSTITUTIONS):
        match = _INNERMOST_INTERPOLATION.search(text[:_MAX_VALUE_LENGTH])
        result = match and _evaluate(match[1], match[2], values)
        if match is None or result is None:
            break
        text = text[: match.start()] + result + text[match.end() :]
    return text


def _make_references_absolute(text: str, name: str) -> str:
    """Rewrite relative references, such as `${.a}` and `${..b}`, in the value of `name`."""
    path = name.split(".")
    return re.sub(
        r"\$\{(\.+)", lambda dots: "${" + "".join(f"{p}." for p in path[: -len(dots[1])]), text
    )


def _evaluate(resolver: str | None, arguments: str, values: Mapping[str, Any]) -> str | None:
    first, _, second = (part.strip() for part in arguments.partition(","))
    if resolver in {None, "oc.select"}:
        if first in values:
            return _make_references_absolute(str(values[first]), first)
        return second or None
    a = parse_float(first)
    b = parse_float(second)
    if a is None or b is None:
        return None
    results = {"add": a + b, "mul": a * b, "max": max(a, b), "div": b and a / b}
    return f"{results[resolver]:.15g}" if resolver in results else None
