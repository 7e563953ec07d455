"""Evaluate `[ … ]` tests in a script that is not being run.

Unknown values count as empty and no file exists. The script therefore takes its defaults and skips
the checks that would end it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase

from rehearsal.simulator.interop.importing.shell.arithmetic import evaluate_arithmetic
from rehearsal.simulator.interop.importing.shell.expansion import (
    ShellVariables,
    expand_text,
    strip_unknown,
)

_INTEGER_COMPARISONS: Mapping[str, Callable[[int, int], bool]] = {
    "-eq": lambda a, b: a == b,
    "-ne": lambda a, b: a != b,
    "-lt": lambda a, b: a < b,
    "-le": lambda a, b: a <= b,
    "-gt": lambda a, b: a > b,
    "-ge": lambda a, b: a >= b,
}
_BRACKETS = {"[", "[[", "]", "]]", "test"}


def evaluate_test(raw_words: Sequence[str], variables: ShellVariables) -> bool:
    """Return whether a test succeeds, given its unexpanded words."""
    if raw_words[0].startswith("(("):
        text = expand_text('"' + raw_words[0][2:-2] + '"', variables)
        value = evaluate_arithmetic(strip_unknown(text), lambda name: str(variables.get(name, "")))
        return bool(value)
    words = [word for word in raw_words if word not in _BRACKETS]
    clauses: list[list[str]] = [[]]
    operators = []
    for word in words:
        if word in {"&&", "||", "-a", "-o"}:
            operators.append(word)
            clauses.append([])
        elif word not in {"(", ")"}:
            clauses[-1].append(word)
    result = _evaluate_clause(clauses[0], variables)
    for operator, clause in zip(operators, clauses[1:], strict=True):
        clause_result = _evaluate_clause(clause, variables)
        result = (
            (result and clause_result) if operator in {"&&", "-a"} else (result or clause_result)
        )
    return result


def _evaluate_clause(raw_words: Sequence[str], variables: ShellVariables) -> bool:
    if raw_words[:1] == ["!"]:
        return not _evaluate_clause(raw_words[1:], variables)
    words = [strip_unknown(expand_text(word, variables)) for word in raw_words]
    match words:
        case ["-z", value]:
            return not value
        case ["-n", value] | [value]:
            return bool(value)
        case [left, "=" | "==", right]:
            return fnmatchcase(left, right)
        case [left, "!=", right]:
            return not fnmatchcase(left, right)
        case [left, operator, right] if operator in _INTEGER_COMPARISONS:
            return _INTEGER_COMPARISONS[operator](_to_int(left), _to_int(right))
    return False


def _to_int(text: str) -> int:
    return int(text) if text.strip().lstrip("-").isdecimal() else 0
