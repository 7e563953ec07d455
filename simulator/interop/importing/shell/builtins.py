"""Apply the shell's assignments, and the builtins that set variables."""

from __future__ import annotations

import re
from collections.abc import Sequence

from rehearsal.simulator.interop.importing.shell.expansion import (
    ShellVariables,
    expand_arithmetic,
    expand_fields,
    expand_text,
    is_unknown,
    positional_variables,
    unknown_marker,
)
from rehearsal.simulator.interop.importing.shell.scope import ShellScope
from rehearsal.simulator.interop.importing.shell.tokenizer import tokenize

ASSIGNMENT = re.compile(
    r"(?P<name>[A-Za-z_]\w*)(?P<index>\[[^]]*\])?(?P<append>\+?)=(?P<raw>.*)", re.DOTALL
)
_DECLARATIONS = {"export", "declare", "local", "readonly", "typeset"}
BUILTINS = {*_DECLARATIONS, "shift", "let", "unset", "set", "read"}
"""The commands that `apply_builtin` applies."""
_READ_OPTIONS_WITH_VALUE = "dnNptu"


def expand_assignment(assignment: re.Match[str], variables: ShellVariables) -> str | list[str]:
    """Return the value that a match of `ASSIGNMENT` gives its variable."""
    raw = assignment["raw"]
    old_value = variables.get(assignment["name"], "") if assignment["append"] else ""
    if assignment["index"] or raw.startswith("(["):  # elements by index or key are not tracked
        return unknown_marker(f"${assignment['name']}")
    if raw.startswith("("):
        words = [token.text for token in tokenize(raw[1:-1]) if token.kind == "word"]
        elements = expand_words(words, variables)
        if isinstance(old_value, list):
            return [*old_value, *elements]
        return [old_value, *elements] if old_value else elements
    value = expand_text(raw, variables)
    return [*old_value, value] if isinstance(old_value, list) else old_value + value


def expand_words(raw_words: Sequence[str], variables: ShellVariables) -> list[str]:
    """Expand the words of a command, with word splitting."""
    return [field for word in raw_words for field in expand_fields(word, variables)]


def set_arguments(variables: ShellVariables, words: Sequence[str]) -> list[str]:
    """Replace the positional arguments and return the previous ones."""
    previous = list(variables.get("@", []))
    for index in range(1, len(previous) + 1):
        variables.pop(str(index), None)
    variables.update(positional_variables(words))
    return previous


def apply_builtin(raw_words: Sequence[str], scope: ShellScope, stdin: str | None) -> None:
    """Apply a variable-setting builtin such as `export`."""
    command, *operands = raw_words
    variables = scope.variables
    if command in _DECLARATIONS:
        _declare(command, operands, scope)
    elif command == "shift":
        count = expand_arithmetic("".join(operands[:1]) or "1", variables)
        num_shifted = 1 if count is None else max(0, count)
        set_arguments(variables, list(variables.get("@", []))[num_shifted:])
    elif command == "let":
        for word in operands:
            expand_arithmetic(word.replace("'", ""), variables)
    elif command == "unset":
        if "-f" not in operands:  # that option unsets functions
            # An empty value is known, unlike that of a variable which the script never sets.
            for name in expand_words(operands, variables):
                scope.assign(name, "")
    elif command == "set":
        _set_options(operands, scope)
    else:
        _read(expand_words(operands, variables), scope, stdin)


def _declare(command: str, operands: Sequence[str], scope: ShellScope) -> None:
    flags = "".join(word for word in operands if word[:1] == "-")
    is_local = command in {"local", "declare", "typeset"} and "g" not in flags
    for word in operands:
        assignment = ASSIGNMENT.fullmatch(word)
        name = assignment["name"] if assignment else word
        value = expand_assignment(assignment, scope.variables) if assignment else None
        if is_local and scope.declare_local(name) and value is None:
            value = ""
        if assignment and "i" in flags:
            value = expand_text(f"$(({assignment['raw']}))", scope.variables)
        if value is not None:
            scope.assign(name, value)
        if command == "export" or "x" in flags:
            scope.exported.add(name)


def _set_options(operands: list[str], scope: ShellScope) -> None:
    if "--" in operands:
        words = expand_words(operands[operands.index("--") + 1 :], scope.variables)
        set_arguments(scope.variables, words)
        return
    for word in operands:
        if word == "allexport" or re.fullmatch(r"[-+]\w*a\w*", word):
            scope.exports_all = operands[0][0] == "-"
        elif assignment := ASSIGNMENT.fullmatch(word):  # as in csh
            scope.assign(assignment["name"], expand_assignment(assignment, scope.variables))


def _read(words: Sequence[str], scope: ShellScope, stdin: str | None) -> None:
    """Apply `read`, whose input is known only if it is a here document or a here string."""
    flags = ""
    names = []
    takes_value = False
    for word in words:
        if word[:1] == "-" and not takes_value:
            flags = flags + word
            takes_value = word[-1] in _READ_OPTIONS_WITH_VALUE
        elif takes_value:
            takes_value = False
        else:
            names.append(word)
    if stdin is None or (is_unknown(stdin) and "d" not in flags):
        for name in names:
            scope.assign(name, unknown_marker(f"${name}"))
        return
    text = stdin if "d" in flags else stdin.partition("\n")[0]
    separators = str(scope.variables.get("IFS", " \t\n"))
    if "a" in flags or len(names) > 1:
        pattern = f"[{re.escape(separators or ' ')}]+"
        fields = re.split(pattern, text.strip(), maxsplit=0 if "a" in flags else len(names) - 1)
    else:
        fields = [text.strip()]
    for index, name in enumerate(names):
        scope.assign(name, fields if "a" in flags else "".join(fields[index : index + 1]))
