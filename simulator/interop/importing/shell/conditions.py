"""Evaluate the conditions of a shell script."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from operator import eq, ge, gt, le, lt, ne

from rehearsal.simulator.interop.importing.shell.expansion import (
    ShellVariables,
    expand_arithmetic,
    expand_text,
    strip_unknown,
)

_INTEGER_COMPARISONS: Mapping[str, Callable[[int, int], bool]] = {
    "-eq": eq,
    "-ne": ne,
    "-lt": lt,
    "-le": le,
    "-gt": gt,
    "-ge": ge,
}
_BRACKETS = {"[", "[[", "]", "]]", "test"}


def evaluate_test(raw_words: Sequence[str], variables: ShellVariables) -> bool:
    """Evaluate a shell condition (`[ … ]`, `[[ … ]]`, `test`) from its unexpanded words.

    Unknown values count as empty and no file exists, so a script takes its default branches.
    """
    if raw_words[0].startswith("(("):
        return bool(expand_arithmetic(raw_words[0][2:-2], variables))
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
        is_and = operator in {"&&", "-a"}
        result = (result and clause_result) if is_and else (result or clause_result)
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
    return int(text) if re.fullmatch(r"\s*-?\d{1,18}\s*", text) else 0
