"""Evaluate the arithmetic of `$((…))`, `((…))` and `let`, with its assignments.

Source: GNU Bash manual, "Shell Arithmetic".
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Mapping
from functools import partial

_MAX_EXPRESSION_LENGTH = 400
_WORD_BITS = 63  # Bash wraps around; a larger value is reported as unknown
_TOKEN = re.compile(r"\d+#\d+|\w+|\+\+|--|\*\*|&&|\|\||(?:<<|>>|[-+*/%&|^<>=!])=?|\S")
_ASSIGNMENT = re.compile(r"(<<|>>|[-+*/%&|^])?=")


def _divide(a: int, b: int) -> int:
    """Round the quotient towards zero, as Bash does; Python rounds it down."""
    return a // b if (a < 0) == (b < 0) else -(-a // b)


def _check_exponent(exponent: int) -> int:
    if not 0 <= exponent <= _WORD_BITS:
        raise OverflowError
    return exponent


_LEVELS: tuple[Mapping[str, Callable[[int, int], int]], ...] = (
    {"||": lambda a, b: bool(a or b)},
    {"&&": lambda a, b: bool(a and b)},
    {"|": operator.or_},
    {"^": operator.xor},
    {"&": operator.and_},
    {"==": operator.eq, "!=": operator.ne},
    {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge},
    {"<<": lambda a, b: a << _check_exponent(b), ">>": operator.rshift},
    {"+": operator.add, "-": operator.sub},
    {"*": operator.mul, "/": _divide, "%": lambda a, b: a - b * _divide(a, b)},
    {"**": lambda a, b: int(a ** _check_exponent(b))},
)
"""The binary operators, from the lowest to the highest precedence."""
_LEVEL_BY_OPERATOR = {symbol: index for index, level in enumerate(_LEVELS) for symbol in level}


def evaluate_arithmetic(
    text: str,
    lookup: Callable[[str], str],
    assign: Callable[[str, int | None], None] = lambda _name, _value: None,
) -> int | None:
    """Evaluate a shell arithmetic expression; return None if part of it is unknown.

    Args:
        lookup: Returns the text of a variable.
        assign: Receives each assignment; the value is None if it is unknown.

    >>> evaluate_arithmetic("8 * nodes / 3", {"nodes": "4"}.get)
    10
    """
    try:
        return _Expression(text, lookup, assign).evaluate()
    except (SyntaxError, RecursionError):
        # The expression may still have changed these variables.
        for name in re.findall(r"\b([A-Za-z_]\w*) *(?:[-+*/%]?=(?!=)|\+\+|--)", text):
            assign(name, None)
        return None


def _apply(symbol: str, left: int | None, right: int | None) -> int | None:
    if left is None or right is None:
        return None
    try:
        result = int(_LEVELS[_LEVEL_BY_OPERATOR[symbol]][symbol](left, right))
    except (ArithmeticError, ValueError):
        return None
    return result if result.bit_length() <= _WORD_BITS else None


class _Expression:
    """Parses an expression by precedence climbing, and evaluates it on the way."""

    def __init__(
        self,
        text: str,
        lookup: Callable[[str], str],
        assign: Callable[[str, int | None], None],
    ) -> None:
        if len(text) > _MAX_EXPRESSION_LENGTH:
            raise SyntaxError
        self.tokens: list[str] = ["", "", *reversed(_TOKEN.findall(text))]  # the next one is last
        self.lookup = lookup
        self.assign = assign
        self.is_skipping = False  # in the operand that `?:`, `&&` or `||` does not evaluate

    def evaluate(self) -> int | None:
        value = self._parse_list() if self.tokens[-1] else 0
        if self.tokens[-1]:
            raise SyntaxError
        return value

    def _accept(self, *symbols: str) -> str:
        return self.tokens.pop() if self.tokens[-1] in symbols else ""

    def _expect(self, symbol: str) -> None:
        if not self._accept(symbol):
            raise SyntaxError

    def _parse_list(self) -> int | None:
        value = self._parse_assignment()
        while self._accept(","):
            value = self._parse_assignment()
        return value

    def _parse_assignment(self) -> int | None:
        if self.tokens[-1].isidentifier() and (match := _ASSIGNMENT.fullmatch(self.tokens[-2])):
            name = self.tokens.pop()
            self.tokens.pop()  # the assignment operator
            value = self._parse_assignment()
            if operator_symbol := match[1]:  # as in `+=`
                value = _apply(operator_symbol, self._load(name), value)
            return self._store(name, value)
        condition = self._parse_binary(0)
        if not self._accept("?"):
            return condition
        if_true = self._parse_operand(self._parse_list, is_skipped=condition == 0)
        self._expect(":")
        if_false = self._parse_operand(self._parse_assignment, is_skipped=bool(condition))
        if condition is None:
            return None
        return if_true if condition else if_false

    def _parse_operand(self, parse: Callable[[], int | None], *, is_skipped: bool) -> int | None:
        was_skipping = self.is_skipping
        self.is_skipping = self.is_skipping or is_skipped
        value = parse()
        self.is_skipping = was_skipping
        return 0 if is_skipped else value

    def _parse_binary(self, min_level: int) -> int | None:
        value = self._parse_unary()
        while (level := _LEVEL_BY_OPERATOR.get(self.tokens[-1], -1)) >= min_level:
            symbol = self.tokens.pop()
            is_decided = (symbol == "&&" and value == 0) or (symbol == "||" and bool(value))
            right_level = level if symbol == "**" else level + 1  # only `**` is right-associative
            parse_right = partial(self._parse_binary, right_level)
            value = _apply(symbol, value, self._parse_operand(parse_right, is_skipped=is_decided))
        return value

    def _parse_unary(self) -> int | None:
        if step := self._accept("++", "--"):
            name = self._pop_name()
            return self._store(name, _apply(step[0], self._load(name), 1))
        if sign := self._accept("+", "-", "!"):
            return _apply("==" if sign == "!" else sign, 0, self._parse_unary())
        if self._accept("("):
            value = self._parse_list()
            self._expect(")")
            return value
        if self.tokens[-1][:1].isdigit():
            return _parse_number(self.tokens.pop())
        name = self._pop_name()
        value = self._load(name)
        if step := self._accept("++", "--"):
            self._store(name, _apply(step[0], value, 1))
        return value

    def _pop_name(self) -> str:
        if not self.tokens[-1].isidentifier():
            raise SyntaxError
        return self.tokens.pop()

    def _load(self, name: str) -> int | None:
        """Return the value of a variable, whose text may be an expression of numbers."""
        try:
            text = self.lookup(name)
            return _Expression(text, lambda _: "?", self.assign).evaluate()
        except SyntaxError:
            return None

    def _store(self, name: str, value: int | None) -> int | None:
        if not self.is_skipping:
            self.assign(name, value)
        return value


def _parse_number(token: str) -> int | None:
    base, _, digits = token.rpartition("#")
    if digits[:2] == "0x":
        default_base = 16
    elif digits[0] == "0":
        default_base = 8
    else:
        default_base = 10
    try:
        return _apply("+", 0, int(digits, int(base or default_base)))
    except ValueError:
        return None
