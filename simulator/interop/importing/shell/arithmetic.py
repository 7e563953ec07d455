"""Evaluate shell arithmetic, `$(( ))`, when all of its variables are known."""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Mapping
from typing import Any

_MAX_LENGTH = 400
_MAX_VALUE = 2**63
_MAX_DEPTH = 40
_BINARY_OPERATORS: Mapping[type[ast.operator], Callable[[int, int], int]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
}
_COMPARISON_OPERATORS: Mapping[type[ast.cmpop], Callable[[int, int], bool]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
}


def evaluate_arithmetic(text: str, lookup: Callable[[str], str]) -> int | None:
    """Return the integer value of an expression, or None if part of it is unknown.

    >>> evaluate_arithmetic("8 * nodes / 3", {"nodes": "4"}.get)
    10
    """
    if len(text) > _MAX_LENGTH:
        return None
    # Shell division is integer division. The text is only parsed, never executed.
    python_source = re.sub(r"(?<!/)/(?!/)", "//", text.strip())
    python_source = python_source.replace("&&", " and ").replace("||", " or ").replace("$", "")
    try:
        return _evaluate_node(ast.parse(python_source, mode="eval").body, lookup, 0)
    except (SyntaxError, ValueError, ArithmeticError, RecursionError, MemoryError):
        return None


def _evaluate_node(node: ast.AST, lookup: Callable[[str], str], depth: int) -> int:
    """Return the value of an AST node.

    Raises:
        ValueError: If the node is unknown or is not arithmetic.
    """
    if depth > _MAX_DEPTH:
        raise ValueError("is nested too deeply")

    def evaluate(child: Any) -> int:
        return _evaluate_node(child, lookup, depth + 1)

    match node:
        case ast.Constant(value=bool() | int() as value):
            result = int(value)
        case ast.Name(id=name):
            result = int(lookup(name) or 0)
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            result = -evaluate(operand)
        case ast.BinOp(left=left, op=op, right=right) if type(op) in _BINARY_OPERATORS:
            result = _BINARY_OPERATORS[type(op)](evaluate(left), evaluate(right))
        case ast.Compare(left=left, ops=[op], comparators=[right]):
            result = int(_COMPARISON_OPERATORS[type(op)](evaluate(left), evaluate(right)))
        case ast.BoolOp(op=op, values=values):
            combine = all if isinstance(op, ast.And) else any
            result = int(combine(map(evaluate, values)))
        case _:
            raise ValueError("is not a supported arithmetic expression")
    if abs(result) >= _MAX_VALUE:
        raise ValueError("is too large")
    return result
