"""What `$(( ))` comes to, where all that is in it is known."""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Mapping
from typing import Any

_LONGEST = 400
_LARGEST = 2**63
_DEEPEST = 40
_BINARY: Mapping[type[ast.operator], Callable[[int, int], int]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
}
_COMPARED: Mapping[type[ast.cmpop], Callable[[int, int], bool]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
}


def computed(text: str, value_of: Callable[[str], str]) -> int | None:
    """Whole number that an expression gives; None where part of it is unknown.

    >>> computed("8 * nodes / 3", {"nodes": "4"}.get)
    10
    """
    if len(text) > _LONGEST:
        return None
    python = re.sub(r"(?<!/)/(?!/)", "//", text.strip())
    python = python.replace("&&", " and ").replace("||", " or ").replace("$", "")
    try:
        return _value(ast.parse(python, mode="eval").body, value_of, 0)
    except (SyntaxError, ValueError, ArithmeticError, RecursionError, MemoryError):
        return None


def _value(node: ast.AST, value_of: Callable[[str], str], depth: int) -> int:
    """Number that a node stands for.

    Raises:
        ValueError: it is not known, or no arithmetic.
    """
    if depth > _DEEPEST:
        raise ValueError("is nested too deeply")

    def inner(part: Any) -> int:
        return _value(part, value_of, depth + 1)

    match node:
        case ast.Constant(value=bool() | int() as value):
            result = int(value)
        case ast.Name(id=name):
            result = int(value_of(name) or 0)
        case ast.UnaryOp(op=ast.USub(), operand=operand):
            result = -inner(operand)
        case ast.BinOp(left=left, op=sign, right=right) if type(sign) in _BINARY:
            result = _BINARY[type(sign)](inner(left), inner(right))
        case ast.Compare(left=left, ops=[sign], comparators=[right]):
            result = int(_COMPARED[type(sign)](inner(left), inner(right)))
        case ast.BoolOp(op=sign, values=values):
            every = all if isinstance(sign, ast.And) else any
            result = int(every(map(inner, values)))
        case _:
            raise ValueError("is not a supported arithmetic expression")
    if abs(result) >= _LARGEST:
        raise ValueError("is too large")
    return result
