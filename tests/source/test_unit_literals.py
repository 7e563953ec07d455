"""Unit prefix literals such as 1e9 or 2**30 occur only in `rehearsal/units.py`."""

import ast

import pytest

from tests.paths import ROOT

PACKAGES = ["rehearsal/parsing", "simulator", "models", "topologies", "calibration", "tools"]
UNITS_MODULE = ROOT / "rehearsal" / "units.py"

# Large powers always count as prefixes, except in comparisons and `MAX_*` limits.
LARGE_PREFIXES = {10.0**n for n in (6, 9, 12, 15, 18)} | {2.0**n for n in (20, 30, 40, 50)}
# These are also sizes and tolerances, so they count only as factors or constants.
SMALL_PREFIXES = {1024.0, 1e-3, 1e-6, 1e-9, 1e-12}
SCALING_OPERATORS = (ast.Mult, ast.Div, ast.FloorDiv, ast.Pow)


def literal_value(node):
    """Return the value of a number, or of a power or shift of literals, if any."""
    if isinstance(node, ast.Constant) and type(node.value) in {int, float}:
        return float(node.value)
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Pow):
        base, exponent = literal_value(node.left), literal_value(node.right)
        if base in {2.0, 10.0, 1000.0, 1024.0} and exponent is not None:
            return base**exponent
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.LShift):
        shift = literal_value(node.right)
        is_power = literal_value(node.left) == 1 and shift is not None
        return 2.0**shift if is_power else None
    return None


def scaling_operands(node):
    """Return the expressions that `node` multiplies, divides or assigns a constant."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, SCALING_OPERATORS):
        return [node.left, node.right]
    if isinstance(node, ast.AugAssign) and isinstance(node.op, SCALING_OPERATORS):
        return [node.value]
    if isinstance(node, ast.Assign) and all(
        isinstance(target, ast.Name) and target.id.isupper() for target in node.targets
    ):
        return [node.value]
    return []


def exempt_operands(node):
    """Return the expressions in `node` that are limits, which may have any size."""
    if isinstance(node, ast.Compare):
        return [node.left, *node.comparators]
    if isinstance(node, ast.Assign) and all(
        isinstance(target, ast.Name) and target.id.lstrip("_").startswith("MAX_")
        for target in node.targets
    ):
        return [node.value]
    return []


def find_unit_literals(source):
    """Return the lines of `source` with a literal that looks like a unit prefix."""
    nodes = list(ast.walk(ast.parse(source)))
    bounds = [operand for node in nodes for operand in exempt_operands(node)]
    large = [node for node in nodes if literal_value(node) in LARGE_PREFIXES and node not in bounds]
    small = [
        operand
        for node in nodes
        for operand in scaling_operands(node)
        if literal_value(operand) in SMALL_PREFIXES
    ]
    return sorted({node.lineno for node in (*large, *small)})


@pytest.mark.parametrize(
    "line",
    [
        "rate = 5 * 1e9",
        "rate /= 1e12",
        "size = 80 * 2**30",
        "size = 80 * 1024**3",
        "size = x / 1024",
        "size = 4 << 3 if x else 1 << 20",
        "GIGA = 10**9",
        "KIBI = 1024",
        "time = microseconds * 1e-6",
        "def f(rate=1_000_000): pass",
    ],
)
def test_checker_flags_unit_prefixes(line):
    assert find_unit_literals(line) == [1]


@pytest.mark.parametrize(
    "line",
    [
        "layer = Linear(1024, 4096)",
        "close = abs(x - y) < 1e-6",
        "x = 2**n + 10 * y",
        "'''80 * 2**30 in a docstring'''",
        "batch = 1024",
        "MAX_LAYERS = 1_048_576",
        "exact = abs(value) < 1e15",
    ],
)
def test_checker_allows_sizes_and_tolerances(line):
    assert find_unit_literals(line) == []


def test_no_unit_prefix_literal_outside_the_units_module():
    violations = [
        f"{path.relative_to(ROOT)}:{line}"
        for package in PACKAGES
        for path in sorted((ROOT / package).rglob("*.py"))
        if path != UNITS_MODULE
        for line in find_unit_literals(path.read_text(encoding="utf-8"))
    ]
    assert violations == [], f"prefixes belong in rehearsal/units.py: {violations}"
