"""Start a scheme function on a worker, and report its faults with the user's line."""

from __future__ import annotations

import ast
import inspect
import linecache
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent
from traceback import walk_tb
from types import CodeType
from typing import Any, NamedTuple

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.primitives.scheme_functions.call_semantics import Batcher, MisuseError
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction
from rehearsal.simulator.primitives.scheme_functions.requests import Batch, Replica
from rehearsal.simulator.primitives.scheme_functions.worker import Worker

_HINTS_BY_TYPE = {
    "Handle": "a handle gives its result through yield",
    "Vector": "vectors have only + - * / **, abs and split, since a prediction knows no values",
}


class SchemeProgram(NamedTuple):
    """A scheme function with its arguments and its graph.

    Fields:
        graph: The workers to which each worker sends.
        weights: The workers from which each receives, with their weights in its average.
    """

    function: SchemeFunction
    arguments: tuple[tuple[str, Any], ...]
    graph: tuple[tuple[int, ...], ...]
    weights: tuple[tuple[tuple[int, float], ...], ...]

    def start(self, rank: int, replica: Replica) -> tuple[Batcher, Iterator[Batch]]:
        """Return a worker's state and its endless batches, which raise faults as `PlanError`."""
        batcher = Batcher(rank, len(self.graph), replica)
        return batcher, self._iter_batches(batcher)

    def _iter_batches(self, batcher: Batcher) -> Iterator[Batch]:
        function = self.function.load()
        rank = batcher.rank
        worker = Worker(batcher, self.graph, dict(self.weights[rank]))
        inner = getattr(function, "func", function)
        try:
            yield from batcher.iter_batches(function(worker, **dict(self.arguments)))
        except Exception as error:
            places = [(inner.__code__, inner.__code__.co_firstlineno)]
            frames = walk_tb(error.__traceback__)
            places += [
                (at.f_code, line) for at, line in frames if at.f_globals is inner.__globals__
            ]
            if isinstance(error, MisuseError):
                place = error.request.place if error.request else places[-1]
                raise scheme_error(describe_worker(rank, str(error), place)) from None
            problem = f"raises {type(error).__name__} ({error})"
            hint = next((text for name, text in _HINTS_BY_TYPE.items() if name in problem), "")
            raise scheme_error(describe_worker(rank, problem, places[-1]), hint) from error


def scheme_error(problem: str, hint: str = "") -> PlanError:
    """Return the error for a fault of a scheme function."""
    return PlanError([PlanIssue("synchronization.scheme", problem, hint)])


def describe_worker(rank: int, action: str, place: tuple[CodeType, int]) -> str:
    """Return what a worker does, with the function and line, and that line's text if known."""
    code, line = place
    # The files of a notebook's cells have made-up names.
    file = f" of {Path(code.co_filename).name}" if Path(code.co_filename).is_file() else ""
    text = linecache.getline(code.co_filename, line).strip()
    quote = f": `{text}`" if text else ""
    return f"worker {rank} {action} in {code.co_name}, line {line}{file}{quote}"


def check_delegation(function: Any, visited: frozenset[Any] = frozenset()) -> None:
    """Refuse a call of a generator function without `yield from`, which would do nothing.

    Python gives no sign of that at run time, so this reads the source if it is available.
    """
    function = getattr(function, "func", function)
    try:
        lines, first_line = inspect.getsourcelines(function)
        tree = ast.parse(dedent("".join(lines)))
    except (OSError, SyntaxError):
        return
    generators = _find_outer_generators(function)
    names = set(generators)
    # Nested functions do not exist before the call, but their code objects do.
    for constant in function.__code__.co_consts:
        if isinstance(constant, CodeType) and constant.co_flags & inspect.CO_GENERATOR:
            names.add(constant.co_name)

    # A call that is a whole statement discards the generator that it creates.
    for node in ast.walk(tree):
        match node:
            case ast.Expr(value=ast.Call(func=callee)) if (name := ast.unparse(callee)) in names:
                place = function.__code__, first_line + node.lineno - 1
                raise scheme_error(describe_worker(0, f"needs `yield from` for {name}()", place))

    calls = {ast.unparse(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call)}
    for called in {generators[name] for name in calls & generators.keys()} - visited:
        check_delegation(called, visited | {called})


def _find_outer_generators(function: Any) -> dict[str, Any]:
    """Return the generator functions that a function can call, as `name` or `module.name`."""
    variables = inspect.getclosurevars(function)
    known = {**variables.globals, **variables.nonlocals}
    modules = {name: value for name, value in known.items() if inspect.ismodule(value)}
    for name, module in modules.items():
        known |= {f"{name}.{member}": value for member, value in vars(module).items()}
    return {name: value for name, value in known.items() if inspect.isgeneratorfunction(value)}
