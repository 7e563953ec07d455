"""Expand the variables and arithmetic in a shell script's words, as far as they are known."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from rehearsal.simulator.interop.importing.shell.arithmetic import evaluate_arithmetic
from rehearsal.simulator.interop.importing.shell.tokenizer import tokenize, word_part_end

# These private-use characters enclose a value that is known only at run time.
_UNKNOWN_START = "\ue000"
_UNKNOWN_END = "\ue001"
_UNKNOWN_SPACE = "\ue002"  # replaces its spaces, to prevent word splitting
_UNKNOWN = re.compile(f"{_UNKNOWN_START}([^{_UNKNOWN_END}]*){_UNKNOWN_END}")
_PARAMETER = re.compile(
    r"(?P<count>#?)(?P<name>!?\w+|[@*#?$!-])(?:\[(?P<index>[^]]*)\])?(?P<rest>.*)", re.DOTALL
)
_VARIABLE_NAME = re.compile(r"[A-Za-z_]\w*|[0-9@*#?$!-]")
_DIRECTORY_COMMAND = re.compile(
    r"\s*(pwd|dirname .*|cd .*pwd.*|realpath .*|readlink .*)\s*", re.DOTALL
)
_MAX_EXPANSION_LENGTH = 200_000
_MAX_DEPTH = 20
_ESCAPED_QUOTES = {'"': r"\"", r"\"": r"\\\""}
_MAX_TRIMMED_LENGTH = 1000
_COUNT_ITEMS = re.compile(
    r"tr(-s)?,(n|)\|wc-[lw]|awk-F,\{printNF\}|seds/,//g\|wc-w|grep-o\[0-9\]\+\|wc-l"
)
"""Pipelines that count the items of a comma-separated list, without quotes and spaces."""
_NPU_PROBE = re.compile(
    r"""python[\d.]* -c ['"]import torch_npu['"]|(command -v |which )?npu-smi"""
)
"""Commands that succeed only on Ascend NPUs. A script for both is imported as it runs on GPUs."""

ShellVariables = dict[str, str | list[str]]


class ShellLimitError(ValueError):
    """A script or one of its values exceeds a limit on size or nesting."""


class _WordPart(NamedTuple):
    """An expanded part of a shell word; if unquoted, it is subject to word splitting."""

    values: list[str]
    is_splittable: bool


def positional_variables(words: Sequence[str]) -> ShellVariables:
    """Return `$1`, `$2`, … and `$@` for a script or function called with `words`."""
    numbered: ShellVariables = {str(index): word for index, word in enumerate(words, 1)}
    return {**numbered, "@": list(words)}


def unknown_marker(expression: str) -> str:
    """Return a placeholder for a value that is known only when the script runs."""
    return f"{_UNKNOWN_START}{abbreviate(expression).replace(' ', _UNKNOWN_SPACE)}{_UNKNOWN_END}"


def is_unknown(word: str) -> bool:
    """Return whether a shell word contains a value known only when the script runs."""
    return _UNKNOWN_START in word


def display_text(word: str) -> str:
    """Return a shell word with its unresolved values shown as the script writes them.

    >>> display_text("a" + unknown_marker("$TP"))
    'a$TP'
    """
    return _UNKNOWN.sub(r"\1", word).replace(_UNKNOWN_SPACE, " ")


def strip_unknown(word: str) -> str:
    """Return a shell word without its unresolved values, as if those were unset."""
    return _UNKNOWN.sub("", word)


def expand_fields(raw_word: str, variables: ShellVariables, depth: int = 0) -> list[str]:
    """Expand a shell word and apply word splitting; an empty variable yields no fields.

    Raises:
        ShellLimitError: If the value is too long or nested too deeply.
    """
    fields: list[str] = []
    extends_last = False  # whether the next part continues the last field
    for word_part in _iter_word_parts(raw_word, variables, depth):
        text = " ".join(word_part.values)
        new_fields = text.split() if word_part.is_splittable else word_part.values
        if word_part.is_splittable and text[:1].isspace():
            extends_last = False
        for index, field_text in enumerate(new_fields):
            if extends_last and index == 0:
                fields[-1] += field_text
            else:
                fields.append(field_text)
            extends_last = True
        if word_part.is_splittable and new_fields and text[-1:].isspace():
            extends_last = False
    _check_length(sum(map(len, fields)))
    return fields


def expand_text(raw_word: str, variables: ShellVariables, depth: int = 0) -> str:
    """Expand a shell word without word splitting, as in an assignment."""
    text = "".join(
        " ".join(word_part.values) for word_part in _iter_word_parts(raw_word, variables, depth)
    )
    _check_length(len(text))
    return text


def _check_length(num_characters: int) -> None:
    if num_characters > _MAX_EXPANSION_LENGTH:
        problem = f"a shell variable expands to more than {_MAX_EXPANSION_LENGTH:,} characters"
        raise ShellLimitError(problem)


def expand_here_document(text: str, variables: ShellVariables) -> str:
    """Expand the variables in a here document."""
    # Quotes are ordinary characters here, so a backslash before one stays.
    escaped = re.sub(r'\\.|"', lambda match: _ESCAPED_QUOTES.get(match[0], match[0]), text)
    return expand_text(f'"{escaped}"', variables)


def expand_arithmetic(raw: str, variables: ShellVariables, depth: int = 0) -> int | None:
    """Expand and evaluate an arithmetic expression, and apply its assignments."""

    def assign(name: str, value: int | None) -> None:
        variables[name] = unknown_marker(f"$(({raw}))") if value is None else str(value)

    def lookup(name: str) -> str:
        # A variable that the script does not set comes from its environment.
        value = variables.get(name, "?")
        return value if isinstance(value, str) else " ".join(value)

    text = expand_text('"' + raw.replace('"', "") + '"', variables, depth + 1)
    return evaluate_arithmetic(_UNKNOWN.sub("_unknown", text), lookup, assign)


def _iter_word_parts(raw_word: str, variables: ShellVariables, depth: int) -> Iterator[_WordPart]:
    """Yield the quoted, expanded and literal parts of a shell word."""
    if depth > _MAX_DEPTH:
        problem = "shell variables are nested too deeply or refer to each other in a cycle"
        raise ShellLimitError(problem)
    position = 0
    while position < len(raw_word):
        char = raw_word[position]
        end = word_part_end(raw_word, position)
        part = raw_word[position:end]
        if char == "'":
            yield _WordPart([part[1:-1]], is_splittable=False)
        elif char == '"':
            yield from _expand_double_quoted(part[1:-1], variables, depth)
        elif char == "\\":
            yield _WordPart([part[1:].replace("\n", "")], is_splittable=False)
        elif char in "$`":
            end = max(end, _name_end(raw_word, position))
            values = _expand_substitution(raw_word[position:end], variables, depth)
            yield _WordPart(values, is_splittable=True)
        else:
            literal = re.compile(r"[^'\"\\$`]+").match(raw_word, position)
            end = literal.end() if literal else end
            yield _WordPart([raw_word[position:end]], is_splittable=False)
        position = end


def _expand_double_quoted(text: str, variables: ShellVariables, depth: int) -> Iterator[_WordPart]:
    """Yield double-quoted text as one value, or as the elements of an array."""
    array = re.fullmatch(r"\$(?:\{(\w+)\[@\]\}|@|\{@\})", text)
    if array:
        value = variables.get(array[1] or "@", [])
        yield _WordPart(value if isinstance(value, list) else [value], is_splittable=False)
        return
    position = 0
    text_pieces = []
    while position < len(text):
        char = text[position]
        if char == "\\":
            next_char = text[position + 1 : position + 2]
            text_pieces.append("" if next_char == "\n" else next_char)
            if next_char not in '\n"\\$`':
                text_pieces[-1] = char + next_char
            position += 2
        elif char in "$`":
            end = max(word_part_end(text, position), _name_end(text, position))
            text_pieces.append(" ".join(_expand_substitution(text[position:end], variables, depth)))
            position = end
        else:
            text_pieces.append(char)
            position += 1
    yield _WordPart(["".join(text_pieces)], is_splittable=False)


def _name_end(text: str, position: int) -> int:
    """Return the end position of a `$NAME` without braces."""
    name = _VARIABLE_NAME.match(text, position + 1) if text[position] == "$" else None
    return name.end() if name else position


def _expand_substitution(source: str, variables: ShellVariables, depth: int) -> list[str]:
    """Expand `$NAME`, `${NAME…}`, `$(…)`, `$((…))` or a command in backquotes."""
    if source.startswith(("$((", "$[")):
        result = expand_arithmetic(source[2:-1], variables, depth)
        return [unknown_marker(source) if result is None else str(result)]
    if source.startswith(("$(", "`")):
        command = source[2:-1] if source[0] == "$" else source[1:-1]
        return [_command_output(command, variables, depth, source)]
    if source == "$":
        return [source]
    parameter = source[2:-1] if source.startswith("${") else source[1:]
    return _expand_parameter(parameter, variables, depth, source)


def _command_output(command: str, variables: ShellVariables, depth: int, source: str) -> str:
    """Return a command's output if it can be determined without running it."""
    # Files are searched for relative to the script, so "." stands for any of its folders.
    if _DIRECTORY_COMMAND.fullmatch(command):
        return "."
    tokens = tokenize(command.strip())
    words = [token.text for token in tokens if token.text != "\n"]
    output: object = None
    match words:
        case ["cat", text] if tokens[1].kind.endswith("document"):
            is_literal = tokens[1].kind == "quoted document"
            output = text if is_literal else expand_here_document(text, variables)
        case ["echo", word]:
            output = expand_text(word, variables, depth + 1)
        case [*probe, "&&", "echo", _, "||", "echo", word] if _NPU_PROBE.match(" ".join(probe)):
            output = expand_text(word, variables, depth + 1)
        case ["basename", word]:
            output = expand_text(word, variables, depth + 1).rstrip("/").rpartition("/")[2]
        case ["echo", word, "|", "bc"]:
            output = evaluate_arithmetic(expand_text(word, variables, depth + 1), lambda _: "?")
        case ["echo", word, "|", *rest] | [*rest, "<<<", word] if _counts_items(rest):
            items = expand_text(word, variables, depth + 1)
            output = None if is_unknown(items) else len(items.replace(",", " ").split())
        case ["expr", *operands]:
            text = " ".join(expand_text(word, variables, depth + 1) for word in operands)
            output = evaluate_arithmetic(text, lambda _: "?")
    return unknown_marker(source) if output is None else str(output)


def _counts_items(pipeline: Sequence[str]) -> bool:
    return bool(_COUNT_ITEMS.fullmatch(re.sub(r"""['"\\ ]""", "", "".join(pipeline))))


def _expand_parameter(
    parameter: str, variables: ShellVariables, depth: int, source: str
) -> list[str]:
    """Expand a shell parameter such as `${NAME:-default}` to its list of values."""
    match = _PARAMETER.fullmatch(parameter)
    if match is None:
        return [unknown_marker(source)]
    name = match["name"]
    modifier = match["rest"]
    value = variables.get("@" if name in {"#", "*"} else name)
    if match["count"] or name == "#":
        if name != "#" and (value is None or is_unknown("".join(value))):
            return [unknown_marker(source)]
        return [str(len(value) if isinstance(value, list) else len(value or ""))]
    if name in {"@", "*"}:
        offset = re.fullmatch(r":(\d{1,4})", modifier)  # `${@:2}` starts at the second argument
        start = max(0, int(offset[1]) - 1) if offset else 0
        return value[start:] if isinstance(value, list) else []
    if isinstance(value, list):
        values = value
    elif value:
        values = [value]
    else:
        values = []
    if match["index"] not in {None, "@", "*"} and isinstance(value, list):
        index = expand_arithmetic(match["index"], variables, depth)
        if index is None:
            return [unknown_marker(source)]
        values = value[index:][:1]
    return _apply_modifier(match, values, variables, depth, source)


def _apply_modifier(
    parameter: re.Match[str], values: list[str], variables: ShellVariables, depth: int, source: str
) -> list[str]:
    """Apply what follows the name in `${NAME:-default}` or `${NAME%.*}` to its values."""
    name = parameter["name"]
    modifier = parameter["rest"]
    operation = modifier.lstrip(":")
    # A program's output is unknown but not empty, so no default replaces it.
    is_set = bool(values) and (
        not is_unknown(values[0]) or display_text(values[0]).startswith(("$(", "`"))
    )
    if operation[:1] in {"-", "="}:
        if not is_set:
            values = [expand_text(operation[1:], variables, depth + 1)]
            if operation[0] == "=":
                variables[name] = values[0]
        return values
    if operation[:1] == "+":
        return [expand_text(operation[1:], variables, depth + 1)] if is_set else []
    if name not in variables:
        return [unknown_marker(source)]
    if not modifier or operation[:1] == "?":
        return values
    edited = [_edit_text(element, modifier, variables, depth) for element in values]
    return [unknown_marker(source) if text is None else text for text in edited]


def _edit_text(text: str, modifier: str, variables: ShellVariables, depth: int) -> str | None:
    """Apply a modifier such as the `##*/` of `${NAME##*/}`; return None if it is unsupported."""
    if modifier in {",,", "^^"}:
        return text.lower() if modifier == ",," else text.upper()
    if is_unknown(text) or len(text) > _MAX_TRIMMED_LENGTH:
        return None
    if match := re.fullmatch(r"(/{1,2})([^/*?[#%]+)(?:/(.*))?", modifier):
        old, new = (expand_text(part or "", variables, depth + 1) for part in match.groups()[1:])
        return text.replace(old, new[:_MAX_TRIMMED_LENGTH], -1 if match[1] == "//" else 1)
    if match := re.fullmatch(r"(##?|%%?)(.*)", modifier):
        pattern = expand_text(match[2], variables, depth + 1)
        splits = [(text[:end], text[end:]) for end in range(len(text) + 1)]
        if match[1][0] == "%":
            splits = [(suffix, prefix) for prefix, suffix in reversed(splits)]
        kept = [rest for removed, rest in splits if fnmatchcase(removed, pattern)] or [text]
        return kept[0] if len(match[1]) == 1 else kept[-1]
    return None


def abbreviate(value: object) -> str:
    """Format a value for a message: on one line, and in at most 60 characters."""
    text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
    text = " ".join(display_text(text).split())
    return text if len(text) <= 60 else f"{text[:57]}..."
