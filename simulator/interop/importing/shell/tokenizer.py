"""Split a shell script into words and operators; words keep their quotes."""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

_OPERATORS = re.compile(r"&&|\|\||;;&|;;|;&|<<<|&>>|&>|\d?(?:>>|>&|<&|>\||[<>])|[;&|()\n]")
_HERE_DOCUMENT = re.compile(r"<<(-?)[ \t]*(\\?)(['\"]?)([\w.-]+)\3")
_CLOSING_BRACKET = {"(": ")", "{": "}", "[": "]"}


class ShellToken(NamedTuple):
    """A word, operator or here document of a script.

    A newline counts as an operator, and a redirection includes its file descriptor.
    A here document is expanded unless its delimiter was quoted.
    """

    kind: Literal["word", "operator", "document", "quoted document"]
    text: str


def tokenize(text: str) -> list[ShellToken]:
    """Return the words, operators and here documents of a shell script, skipping comments."""
    text = text.replace("\r\n", "\n")
    position = 0
    length = len(text)
    tokens: list[ShellToken] = []
    pending_documents: list[tuple[int, str]] = []  # the index of each token, and its delimiter
    while position < length:
        char = text[position]
        if char in " \t":
            position += 1
        elif text.startswith("\\\n", position):
            position += 2
        elif char == "#":
            position = _line_end(text, position)
        elif here_match := _HERE_DOCUMENT.match(text, position):
            pending_documents.append((len(tokens), here_match[4]))
            is_quoted = here_match[2] or here_match[3]
            tokens.append(ShellToken("quoted document" if is_quoted else "document", ""))
            position = here_match.end()
        elif text.startswith("((", position):
            end = _bracket_end(text, position)
            tokens.append(ShellToken("word", text[position:end]))
            position = end
        elif operator_match := _OPERATORS.match(text, position):
            position = operator_match.end()
            if operator_match[0] == "\n":
                # The body of a here document starts on the line after its `<<`.
                for index, delimiter in pending_documents:
                    body, position = _read_here_document(text, position, delimiter)
                    tokens[index] = tokens[index]._replace(text=body)
                pending_documents.clear()
            tokens.append(ShellToken("operator", operator_match[0]))
        else:
            end = word_end(text, position)
            tokens.append(ShellToken("word", text[position:end]))
            position = end
    return tokens


def word_end(text: str, position: int) -> int:
    """Return the end of the word that starts at `position`."""
    start = position
    while position < len(text):
        char = text[position]
        if char == "(" and text[position - 1] == "=" and position > start:  # an array
            position = _bracket_end(text, position)
        elif char in " \t\n;&|<>()":
            break
        else:
            position = word_part_end(text, position)
    return max(position, start + 1)


def word_part_end(text: str, position: int) -> int:
    """Return the end of the quoted text, expansion or character at `position`."""
    char = text[position]
    if char == "\\":
        return position + 2
    if char == "'":
        return _position_after(text, "'", position + 1)
    if char == '"':
        position += 1
        while position < len(text) and text[position] != '"':
            position = position + 1 if text[position] == "'" else word_part_end(text, position)
        return position + 1
    if char == "`":
        return _position_after(text, "`", position + 1)
    if char == "$" and text[position + 1 : position + 2] in _CLOSING_BRACKET:
        return _bracket_end(text, position + 1)
    return position + 1


def _bracket_end(text: str, position: int) -> int:
    """Return the position after the matching bracket, without using recursion."""
    opening = text[position]
    closing = _CLOSING_BRACKET[opening]
    depth = 0
    while position < len(text):
        char = text[position]
        if char == "#" and text[position - 1] in " \t\n" and opening == "(":
            position = _line_end(text, position)
            continue
        if char == opening:
            depth += 1
        elif char == closing:
            depth -= 1
        if not depth:
            return position + 1
        if char in "\\'`":
            position = word_part_end(text, position)
        elif char == '"':
            position = _double_quote_end(text, position)
        else:
            position += 1
    return position


def _double_quote_end(text: str, position: int) -> int:
    """Return the position after the closing quote, ignoring nested expansions."""
    position += 1
    while position < len(text) and text[position] != '"':
        position += 2 if text[position] == "\\" else 1
    return position + 1


def _position_after(text: str, char: str, position: int) -> int:
    index = text.find(char, position)
    return len(text) if index < 0 else index + 1


def _line_end(text: str, position: int) -> int:
    index = text.find("\n", position)
    return len(text) if index < 0 else index


def _read_here_document(text: str, position: int, delimiter: str) -> tuple[str, int]:
    """Return the here document that starts at `position`, and the position after it."""
    lines = []
    while position < len(text):
        end = _line_end(text, position)
        line = text[position:end]
        position = end + 1
        if line.strip() == delimiter:
            break
        lines.append(line)
    return "\n".join(lines), position
