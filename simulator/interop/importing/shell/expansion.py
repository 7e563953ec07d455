"""Words of a shell script with their variables filled in, as far as these are known."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rehearsal.simulator.interop.importing.shell.arithmetic import computed
from rehearsal.simulator.interop.importing.shell.tokens import part_end, tokens

_OPEN, _CLOSE = "\ue000", "\ue001"  # around what only a run could say
_BLANK = "\ue002"  # in it, so that nothing divides it
_UNKNOWN = re.compile(f"{_OPEN}([^{_CLOSE}]*){_CLOSE}")
_PARAMETER = re.compile(
    r"(?P<count>#?)(?P<name>!?\w+|[@*#?$!-])(?:\[(?P<index>[^]]*)\])?(?P<rest>.*)", re.DOTALL
)
_NAME = re.compile(r"[A-Za-z_]\w*|[0-9@*#?$!-]")
_FOLDER = re.compile(r"\s*(pwd|dirname .*|cd .*pwd.*|realpath .*|readlink .*)\s*", re.DOTALL)
_LONGEST = 200_000
_DEEPEST = 20

Variables = dict[str, str | list[str]]


class TooLong(ValueError):  # noqa: N818 - says what holds
    """A variable that doubles again and again, or is nested without end."""


class _Piece(NamedTuple):
    """Part of a word: a value of its own that unquoted blanks may still divide."""

    values: list[str]
    is_split: bool


def arguments(words: Sequence[str]) -> Variables:
    """Variables of a script or function that is started with some words."""
    numbered: Variables = {str(place): word for place, word in enumerate(words, 1)}
    return {**numbered, "@": list(words)}


def unknown(what: str) -> str:
    """Stand-in for a value that only a run of the script could give."""
    return f"{_OPEN}{_shown(what).replace(' ', _BLANK)}{_CLOSE}"


def is_unknown(word: str) -> bool:
    """Whether part of a word is not known."""
    return _OPEN in word


def readable(word: str) -> str:
    """A word as people read it, what is unknown as the script has it.

    >>> readable("a" + unknown("$TP"))
    'a$TP'
    """
    return _UNKNOWN.sub(r"\1", word).replace(_BLANK, " ")


def known_part(word: str) -> str:
    """A word without what is unknown, as a shell has it where nothing is set."""
    return _UNKNOWN.sub("", word)


def fields(raw: str, variables: Variables, depth: int = 0) -> list[str]:
    """Fields that a word becomes; none where it is an empty variable.

    Args:
        raw: word as it stands in the script.
        variables: by name; arrays are lists.
        depth: of words within words.

    Raises:
        TooLong: the value has no end.
    """
    found: list[str] = []
    is_open = False  # whether the last field may grow
    for piece in _pieces(raw, variables, depth):
        text = " ".join(piece.values)
        parts = text.split() if piece.is_split else piece.values
        if piece.is_split and text[:1].isspace():
            is_open = False
        for number, part in enumerate(parts):
            if is_open and number == 0:
                found[-1] += part
            else:
                found.append(part)
            is_open = True
        if piece.is_split and parts and text[-1:].isspace():
            is_open = False
    if sum(map(len, found)) > _LONGEST:
        raise TooLong(f"a shell variable expands to more than {_LONGEST:,} characters")
    return found


def joined(raw: str, variables: Variables, depth: int = 0) -> str:
    """Text that a word becomes where nothing divides it, as in an assignment."""
    text = "".join(" ".join(p.values) for p in _pieces(raw, variables, depth))
    if len(text) > _LONGEST:
        raise TooLong(f"a shell variable expands to more than {_LONGEST:,} characters")
    return text


def document(text: str, variables: Variables) -> str:
    """Here document with its variables filled in."""
    return joined('"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"', variables)


def _pieces(raw: str, variables: Variables, depth: int) -> Iterator[_Piece]:
    """Parts of a word: quoted, expanded or plain."""
    if depth > _DEEPEST:
        raise TooLong("shell variables are nested too deeply or refer to each other in a cycle")
    place = 0
    while place < len(raw):
        sign, end = raw[place], part_end(raw, place)
        part = raw[place:end]
        if sign == "'":
            yield _Piece([part[1:-1]], is_split=False)
        elif sign == '"':
            yield from _quoted(part[1:-1], variables, depth)
        elif sign == "\\":
            yield _Piece([part[1:].replace("\n", "")], is_split=False)
        elif sign in "$`":
            end = max(end, _name_end(raw, place))
            values = _expanded(raw[place:end], variables, depth)
            yield _Piece(values, is_split=True)
        else:
            plain = re.compile(r"[^'\"\\$`]+").match(raw, place)
            end = plain.end() if plain else end
            yield _Piece([raw[place:end]], is_split=False)
        place = end


def _quoted(text: str, variables: Variables, depth: int) -> Iterator[_Piece]:
    """What stands in double quotes: one value, or those of a whole array."""
    array = re.fullmatch(r"\$(?:\{(\w+)\[@\]\}|@|\{@\})", text)
    if array:
        value = variables.get(array[1] or "@", [])
        yield _Piece(value if isinstance(value, list) else [value], is_split=False)
        return
    place, parts = 0, []
    while place < len(text):
        sign = text[place]
        if sign == "\\":
            following = text[place + 1 : place + 2]
            parts.append("" if following == "\n" else following)
            if following not in '\n"\\$`':
                parts[-1] = sign + following
            place += 2
        elif sign in "$`":
            end = max(part_end(text, place), _name_end(text, place))
            parts.append(" ".join(_expanded(text[place:end], variables, depth)))
            place = end
        else:
            parts.append(sign)
            place += 1
    yield _Piece(["".join(parts)], is_split=False)


def _name_end(text: str, place: int) -> int:
    """Where `$NAME` ends, without braces."""
    name = _NAME.match(text, place + 1) if text[place] == "$" else None
    return name.end() if name else place


def _expanded(part: str, variables: Variables, depth: int) -> list[str]:
    """Values of `$NAME`, `${NAME…}`, `$(…)`, `$((…))` or a command in backquotes."""
    if part.startswith("$(("):
        inner = joined('"' + part[3:-2] + '"', variables, depth + 1)
        if is_unknown(inner):
            return [unknown(part)]
        # A variable that the script does not set comes from its environment.
        result = computed(inner, lambda name: _plain(variables, name, unset="?"))
        return [unknown(part) if result is None else str(result)]
    if part.startswith(("$(", "`")):
        command = part[2:-1] if part[0] == "$" else part[1:-1]
        return [_answer(command, variables, depth, part)]
    if part == "$":
        return [part]
    inside = part[2:-1] if part.startswith("${") else part[1:]
    return _parameter(inside, variables, depth, part)


def _answer(command: str, variables: Variables, depth: int, part: str) -> str:
    """What a command would print, where that needs no run."""
    if _FOLDER.fullmatch(command):
        return "."
    words = [token.text for token in tokens(command)]
    if words[:1] == ["echo"] and words[2:] in ([], ["|", "bc"]) and words[1:]:
        text = joined(words[1], variables, depth + 1)
        if not words[2:]:
            return text
        result = None if is_unknown(text) else computed(text, lambda _: "?")
        return unknown(part) if result is None else str(result)
    if words[:1] == ["expr"]:
        text = " ".join(joined(word, variables, depth + 1) for word in words[1:])
        result = None if is_unknown(text) else computed(text, lambda _: "")
        return unknown(part) if result is None else str(result)
    return unknown(part)


def _parameter(inside: str, variables: Variables, depth: int, part: str) -> list[str]:
    """Values of a parameter, with its default where it has none."""
    match = _PARAMETER.fullmatch(inside)
    if match is None:
        return [unknown(part)]
    name, rest = match["name"], match["rest"]
    value = variables.get("@" if name in {"#", "*"} else name)
    if match["count"] or name == "#":
        return [str(len(value) if isinstance(value, list) else len(value or ""))]
    if name in {"@", "*"}:
        return value if isinstance(value, list) else []
    values = value if isinstance(value, list) else [value] if value else []
    if match["index"] not in {None, "@", "*"} and isinstance(value, list):
        index = match["index"]
        values = value[int(index) : int(index) + 1] if index.isdecimal() else []
    operation = rest.lstrip(":")
    # A program's output is unknown but not empty, so no default replaces it.
    is_set = bool(values) and (
        not is_unknown(values[0]) or readable(values[0]).startswith(("$(", "`"))
    )
    if operation[:1] in {"-", "="} and operation:
        if not is_set:
            values = [joined(operation[1:], variables, depth + 1)]
            variables.update({name: values[0]} if operation[0] == "=" else {})
        return values
    if operation[:1] == "+":
        return [joined(operation[1:], variables, depth + 1)] if is_set else []
    if value is None:
        return [unknown(part)]
    if rest in {",,", "^^"}:
        return [v.lower() if rest == ",," else v.upper() for v in values]
    return [unknown(part)] if rest and operation[:1] != "?" else values


def _plain(variables: Mapping[str, str | list[str]], name: str, unset: str) -> str:
    value = variables.get(name, unset)
    return value if isinstance(value, str) else " ".join(value)


def _shown(text: str) -> str:
    """A short text on one line, without stand-ins in it."""
    flat = " ".join(readable(text).split())
    return flat if len(flat) <= 60 else f"{flat[:57]}..."
