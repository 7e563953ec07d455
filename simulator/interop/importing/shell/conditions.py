"""Whether `[ … ]` holds in a script whose arguments are not given.

What is unknown counts as empty, and no file is there: so defaults are taken, and
checks that would end the script are passed over.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase

from rehearsal.simulator.interop.importing.shell.arithmetic import computed
from rehearsal.simulator.interop.importing.shell.expansion import Variables, joined, known_part

_NUMBERS: Mapping[str, Callable[[int, int], bool]] = {
    "-eq": lambda a, b: a == b,
    "-ne": lambda a, b: a != b,
    "-lt": lambda a, b: a < b,
    "-le": lambda a, b: a <= b,
    "-gt": lambda a, b: a > b,
    "-ge": lambda a, b: a >= b,
}
_BRACKETS = {"[", "[[", "]", "]]", "test"}


def holds(raw: Sequence[str], variables: Variables) -> bool:
    """Whether a test holds, its words as they stand in the script."""
    if raw[0].startswith("(("):
        text = joined('"' + raw[0][2:-2] + '"', variables)
        value = computed(known_part(text), lambda name: str(variables.get(name, "")))
        return bool(value)
    words = [word for word in raw if word not in _BRACKETS]
    parts: list[list[str]] = [[]]
    signs = []
    for word in words:
        if word in {"&&", "||", "-a", "-o"}:
            signs.append(word)
            parts.append([])
        elif word not in {"(", ")"}:
            parts[-1].append(word)
    result = _part_holds(parts[0], variables)
    for sign, part in zip(signs, parts[1:], strict=True):
        other = _part_holds(part, variables)
        result = (result and other) if sign in {"&&", "-a"} else (result or other)
    return result


def _part_holds(raw: Sequence[str], variables: Variables) -> bool:
    """Whether one comparison holds."""
    if raw[:1] == ["!"]:
        return not _part_holds(raw[1:], variables)
    words = [known_part(joined(word, variables)) for word in raw]
    match words:
        case ["-z", value]:
            return not value
        case ["-n", value] | [value]:
            return bool(value)
        case [left, "=" | "==", right]:
            return fnmatchcase(left, right)
        case [left, "!=", right]:
            return not fnmatchcase(left, right)
        case [left, sign, right] if sign in _NUMBERS:
            return _NUMBERS[sign](_number(left), _number(right))
    return False


def _number(text: str) -> int:
    return int(text) if text.strip().lstrip("-").isdecimal() else 0
