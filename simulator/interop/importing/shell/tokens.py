"""A shell script as words and operators, each word with its quotes still on."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Literal, NamedTuple

_OPERATORS = re.compile(r"&&|\|\||;;&|;;|;&|<<<|&>>|&>|>>|>&|<&|>\||[;&|<>()\n]")
_HERE = re.compile(r"<<(-?)[ \t]*(\\?)(['\"]?)([\w.-]+)\3")
_CLOSING = {"(": ")", "{": "}"}


class Token(NamedTuple):
    """A part of a script.

    Fields:
        kind: `word`; `operator`, of which a line's end is one; or `document`, a here
            document, expanded unless its delimiter was quoted.
        text: of the word, quotes and all.
    """

    kind: Literal["word", "operator", "document", "quoted document"]
    text: str


def tokens(text: str) -> Iterator[Token]:
    """Words and operators of a script, without its comments."""
    text = text.replace("\r\n", "\n")
    place, size = 0, len(text)
    waiting: list[tuple[str, bool]] = []
    while place < size:
        sign = text[place]
        if sign in " \t":
            place += 1
        elif text.startswith("\\\n", place):
            place += 2
        elif sign == "#":
            place = _line_end(text, place)
        elif here := _HERE.match(text, place):
            waiting.append((here[4], bool(here[2] or here[3])))
            place = here.end()
        elif text.startswith("((", place):
            end = _closed(text, place + 1)
            yield Token("word", text[place:end])
            place = end
        elif found := _OPERATORS.match(text, place):
            place = found.end()
            if found[0] == "\n":
                for delimiter, is_quoted in waiting:
                    body, place = _document(text, place, delimiter)
                    yield Token("quoted document" if is_quoted else "document", body)
                waiting.clear()
            yield Token("operator", found[0])
        else:
            end = word_end(text, place)
            yield Token("word", text[place:end])
            place = end


def word_end(text: str, place: int) -> int:
    """Where the word that begins at `place` ends."""
    begin = place
    while place < len(text):
        sign = text[place]
        if sign == "(" and text[place - 1] == "=" and place > begin:  # an array
            place = _closed(text, place)
        elif sign in " \t\n;&|<>()":
            break
        else:
            place = part_end(text, place)
    return max(place, begin + 1)


def part_end(text: str, place: int) -> int:
    """Where a quoted text, an expansion or else a character ends."""
    sign = text[place]
    if sign == "\\":
        return place + 2
    if sign == "'":
        return _after(text, "'", place + 1)
    if sign == '"':
        place += 1
        while place < len(text) and text[place] != '"':
            place = place + 1 if text[place] == "'" else part_end(text, place)
        return place + 1
    if sign == "`":
        return _after(text, "`", place + 1)
    if sign == "$" and text[place + 1 : place + 2] in _CLOSING:
        return _closed(text, place + 1)
    return place + 1


def _closed(text: str, place: int) -> int:
    """Where the bracket at `place` closes, without recursion into deep nests."""
    opening = text[place]
    closing, depth = _CLOSING[opening], 0
    while place < len(text):
        sign = text[place]
        if sign == "#" and text[place - 1] in " \t\n" and opening == "(":
            place = _line_end(text, place)
            continue
        depth += (sign == opening) - (sign == closing)
        if not depth:
            return place + 1
        if sign in "\\'`":
            place = part_end(text, place)
        elif sign == '"':
            place = _after_double(text, place)
        else:
            place += 1
    return place


def _after_double(text: str, place: int) -> int:
    """Where a text in double quotes ends, whatever stands in it."""
    place += 1
    while place < len(text) and text[place] != '"':
        place += 2 if text[place] == "\\" else 1
    return place + 1


def _after(text: str, sign: str, place: int) -> int:
    found = text.find(sign, place)
    return len(text) if found < 0 else found + 1


def _line_end(text: str, place: int) -> int:
    found = text.find("\n", place)
    return len(text) if found < 0 else found


def _document(text: str, place: int, delimiter: str) -> tuple[str, int]:
    """Here document from `place` on, and where the script goes on."""
    lines = []
    while place < len(text):
        end = _line_end(text, place)
        line = text[place:end]
        place = end + 1
        if line.strip() == delimiter:
            break
        lines.append(line)
    return "\n".join(lines), place
