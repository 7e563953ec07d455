"""Write a question as a shell command or, if it has no such form, as a Python call."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.text.overrides import format_assignments, parse_value
from rehearsal.simulator.planning.text.swept_values import parse_swept_values
from rehearsal.simulator.planning.text.toml_writer import toml_value

PAGE_FILE = "page.html"

_VERBS = {"compare_trace": "compare"}
_OPTIONS = {"objective": "--for", "num_steps": "--steps"}
# A list of fewer plans has another report than the command gives for as many files.
_MIN_LISTED_PLANS = {"compare": 3}


def format_command(question: Question, files: Sequence[str]) -> str | None:
    """Return the command that writes the page from some files; None if only Python can."""
    arguments = question.arguments
    is_short_list = question.is_list and len(files) < _MIN_LISTED_PLANS.get(question.function, 2)
    if is_short_list or "variants" in arguments or not is_literal(arguments):
        return None
    if not all(_can_type(*pair) for pair in arguments.get("over", {}).items()):
        return None
    words = ["simulate", _VERBS.get(question.function, question.function)]
    words += (shlex.quote(f"./{file}" if file.startswith("-") else file) for file in files)
    for name, value in arguments.items():
        words += _iter_options(name, value)
    return " ".join([*words, "--html", PAGE_FILE])


def format_call(question: Question, files: Sequence[str]) -> str | None:
    """Return the program that writes the page; None if an argument is a function or a graph."""
    if not is_literal(question.arguments):
        return None
    inputs = [repr([*files])] if question.is_list else [*map(repr, files)]
    inputs += (f"{name}={value!r}" for name, value in question.arguments.items())
    lines = [
        "import rehearsal",
        "",
        f"result = rehearsal.{question.function}(",
        *(f"    {each}," for each in inputs),
        ")",
        f"result.to_html({PAGE_FILE!r})",
    ]
    return "\n".join(lines)


def is_literal(value: Any) -> bool:
    """Return whether a value consists of numbers, texts and containers alone."""
    if isinstance(value, Mapping):
        return all(map(is_literal, value.items()))
    if isinstance(value, list | tuple | range):
        return all(map(is_literal, value))
    return value is None or isinstance(value, str | int | float)


def _iter_options(name: str, value: Any) -> Iterator[str]:
    """Yield the options that stand for one argument, quoted for a shell."""
    option = _OPTIONS.get(name, f"--{name.replace('_', '-')}")
    if name == "overrides" and isinstance(value, Mapping):
        yield from (f"--set {word}" for word in format_assignments(value))
    elif name == "overrides":
        yield from _repeat("--set", value)
    elif name == "over":
        yield from _repeat(option, [_format_sweep(*pair) for pair in value.items()])
    elif name == "within":
        yield from _repeat(option, [f"{limit}={amount}" for limit, amount in value.items()])
    elif name == "keep":
        yield from _repeat(option, value)
    elif value is True:
        yield option
    elif isinstance(value, list | tuple | range):
        yield from _repeat(option, _format_values(value))
    else:
        yield from _repeat(option, str(value))


def _repeat(option: str, texts: str | Sequence[str]) -> list[str]:
    listed = [texts] if isinstance(texts, str) else texts
    return [f"{option} {shlex.quote(text)}" for text in listed]


def _format_sweep(keys: str | Sequence[str], values: Any) -> str:
    if isinstance(keys, str):
        return f"{keys}={_format_values(values)}"
    return f"{'+'.join(keys)}={_format_values(values, is_joined=True)}"


def _format_values(values: Any, *, is_joined: bool = False) -> str:
    if isinstance(values, str):
        return values
    if is_joined:
        return ",".join("+".join(map(_format_value, row)) for row in values)
    return ",".join(map(_format_value, values))


def _format_value(value: Any) -> str:
    plain = "" if value is None else str(value)
    return plain if parse_value(plain) == value else toml_value(value)


def _can_type(keys: str | tuple[str, ...], values: Any) -> bool:
    """Return whether `--over` reads some values back; it splits a table at its commas."""
    if isinstance(values, str):
        return True
    is_joined = not isinstance(keys, str)
    try:
        parsed = parse_swept_values({keys: _format_values(values, is_joined=is_joined)})
    except PlanError:
        return False
    return bool(parsed[keys] == [tuple(each) if is_joined else each for each in values])
