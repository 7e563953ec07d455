"""Find the config that a Python function returns, from its syntax tree and without running it.

The reader follows assignments, arithmetic, conditions, and calls of other recipes. Any other call
becomes a table of its arguments, with the callee's name under `CALLEE`. A statement that it cannot
follow leaves an `Unknown` in every table and list that the statement names.
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from typing_extensions import override

from rehearsal.simulator.planning.text.file_reader import file_error, read_text

CALLEE = "_type_"
_MAX_STEPS = 30_000
_MAX_OPERAND = 2**63
_ARITHMETIC: Mapping[type[ast.operator], Callable[[Any, Any], Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
}
_Scope = dict[str, Any]


@dataclass(frozen=True)
class Unknown:
    """An expression or statement whose result only the running program knows."""

    node: ast.AST

    @override
    def __repr__(self) -> str:
        """Return its source code."""
        return ast.unparse(self.node)


@dataclass(frozen=True)
class _Function:
    definition: ast.FunctionDef
    scope: _Scope


class _Returned(NamedTuple):
    value: Any


def find_module(name: str, roots: Iterable[Path]) -> Path | None:
    """Return the file of a dotted module name below the first of `roots` that has it."""
    paths = (root / f"{name.strip('.').replace('.', '/')}.py" for root in roots)
    with suppress(OSError):  # the name may be too long for a path
        return next(filter(Path.is_file, paths), None)
    return None


def parse_recipe(path: Path, name: str, roots: Sequence[Path]) -> Any:
    """Return the result of a module's function as tables, lists, scalars and `Unknown`.

    Args:
        roots: The folders in which to look for the modules that it imports.

    Raises:
        PlanError: If the module is invalid, lacks the function, or takes too many steps.
    """
    reader = _RecipeReader(path, roots)
    scope = reader.read_module(path)
    names = [key for key, value in scope.items() if isinstance(value, _Function)]
    if name not in names:
        raise file_error(
            path, f"has no recipe {name!r:.60}", f"it has {', '.join(names) or 'none'}"
        )
    return reader.copy(reader.read_function(scope[name], [], {}))


class _RecipeReader:
    """Propagates constants through the functions of a recipe's modules."""

    def __init__(self, path: Path, roots: Sequence[Path]) -> None:
        self._path = path
        self._roots = roots
        self._modules: dict[Path, _Scope] = {}
        self._num_steps = 0

    def read_module(self, path: Path) -> _Scope:
        """Return the names that a module defines."""
        if path not in self._modules:
            try:
                tree = ast.parse(read_text(path), path.name)
            except (SyntaxError, MemoryError) as error:
                raise file_error(path, f"is not valid Python: {error}") from None
            self._modules[path] = {"<path>": path}
            self._read_block(tree.body, self._modules[path])
        return self._modules[path]

    def read_function(self, function: _Function, args: list[Any], keywords: _Scope) -> Any:
        """Return a function's result for these arguments."""
        signature = function.definition.args
        scope = dict(function.scope)
        positional = [*signature.posonlyargs, *signature.args]
        for parameter, default in (
            *zip(reversed(positional), reversed(signature.defaults), strict=False),
            *zip(signature.kwonlyargs, signature.kw_defaults, strict=True),
        ):
            scope[parameter.arg] = default and self._evaluate(default, function.scope)
        scope.update(zip((parameter.arg for parameter in positional), args, strict=False))
        returned = self._read_block(function.definition.body, scope | keywords)
        return returned.value if returned else None

    def copy(self, value: Any) -> Any:
        """Return a deep copy. It counts as steps, because shared parts multiply."""
        self._count_step()
        if isinstance(value, dict):
            return {key: self.copy(item) for key, item in value.items()}
        if isinstance(value, list):
            return list(map(self.copy, value))
        return Unknown(value.definition) if isinstance(value, _Function) else value

    def _count_step(self) -> None:
        self._num_steps += 1
        if self._num_steps > _MAX_STEPS:
            raise file_error(self._path, f"takes more than {_MAX_STEPS:,} steps to read")

    def _read_block(self, statements: Iterable[ast.stmt], scope: _Scope) -> _Returned | None:
        results = (self._read_statement(statement, scope) for statement in statements)
        return next(filter(None, results), None)

    def _read_statement(self, statement: ast.stmt, scope: _Scope) -> _Returned | None:
        self._count_step()
        match statement:
            case ast.Return(value):
                return _Returned(value and self._evaluate(value, scope))
            case ast.FunctionDef(name, decorator_list=[]):
                scope[name] = _Function(statement, scope)
            case ast.ImportFrom():
                self._read_import(statement, scope)
            case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
                if not self._assign(target, self._evaluate(value, scope), scope):
                    return _skip(statement, scope)
            case ast.If(test) if isinstance(is_true := self._evaluate(test, scope), int | None):
                return self._read_block(statement.body if is_true else statement.orelse, scope)
            case ast.Expr(ast.Call(ast.Name(name))) if isinstance(scope.get(name), _Function):
                self._evaluate(statement.value, scope)
            case _ if not isinstance(statement, ast.Assert | ast.ClassDef):
                return _skip(statement, scope)
        return None

    def _read_import(self, statement: ast.ImportFrom, scope: _Scope) -> None:
        module = statement.module or ""
        folder = scope["<path>"].parent
        roots = [folder.joinpath(*[".."] * (statement.level - 1))] if statement.level else []
        # The importer knows torchtitan's own classes and functions by name.
        is_library = module.startswith("torchtitan.") and not module.endswith("config_registry")
        is_library |= any(alias.name == "model_registry" for alias in statement.names)
        path = None if is_library else find_module(module or "__init__", roots or self._roots)
        definitions = self.read_module(path) if path else {}
        for alias in statement.names:
            full_name = Unknown(ast.Name(f"{module or folder.name}.{alias.name}"))
            scope[alias.asname or alias.name] = definitions.get(alias.name, full_name)

    def _assign(self, target: ast.expr, value: Any, scope: _Scope) -> bool:
        """Store a value in a variable or an attribute, and return whether that was possible."""
        match target:
            case ast.Name(name):
                scope[name] = value
            case ast.Attribute(owner, name) if (table := _find_table(owner, scope)) is not None:
                table[name] = value
            case _:
                return False
        return True

    def _evaluate(self, node: ast.expr, scope: _Scope) -> Any:
        self._count_step()
        result: Any = Unknown(node)
        match node:
            case ast.Constant(value) if not isinstance(value, int) or _is_number(value):
                result = value
            case ast.Name(name):
                result = scope.get(name, result)
            case ast.List(items) | ast.Tuple(items):
                result = [self._evaluate(item, scope) for item in items]
            case ast.Attribute(owner, name) if (table := _find_table(owner, scope)) is not None:
                # It may be a section with defaults, which the recipe changes through a variable.
                result = table.setdefault(name, {})
            case ast.UnaryOp(ast.USub(), ast.Constant(int(number))) if _is_number(number):
                result = -number
            case ast.BinOp(left, op, right) if type(op) in _ARITHMETIC:
                operands = self._evaluate(left, scope), self._evaluate(right, scope)
                if all(map(_is_number, operands)):
                    with suppress(ZeroDivisionError):
                        result = _ARITHMETIC[type(op)](*operands)
            case ast.Call():
                result = self._evaluate_call(node, scope)
        return result

    def _evaluate_call(self, call: ast.Call, scope: _Scope) -> Any:
        callee = self._evaluate(call.func, scope)
        args = [self._evaluate(arg, scope) for arg in call.args]
        keywords = {word.arg or "**": self._evaluate(word.value, scope) for word in call.keywords}
        if isinstance(callee, _Function):
            is_known = "**" not in keywords
            return self.read_function(callee, args, keywords) if is_known else Unknown(call)
        if not isinstance(callee, Unknown):
            return Unknown(call)
        if str(callee) == "dataclasses.replace" and args and isinstance(args[0], dict):
            return args[0] | keywords
        for arg in (*args, *keywords.values()):
            if isinstance(arg, dict) and "training" in arg:  # the callee may change the job
                arg[f"line_{call.lineno}"] = Unknown(call)
        positional = {str(index): arg for index, arg in enumerate(args)}
        return {CALLEE: str(callee), **positional, **keywords}


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and abs(value) < _MAX_OPERAND


def _find_table(node: ast.expr, scope: _Scope) -> _Scope | None:
    """Return the table that a dotted name refers to, adding the sections that are not set yet."""
    value = None
    if isinstance(node, ast.Name):
        value = scope.get(node.id)
    elif isinstance(node, ast.Attribute) and (owner := _find_table(node.value, scope)) is not None:
        value = owner.setdefault(node.attr, {})
    return value if isinstance(value, dict) else None


def _skip(statement: ast.stmt, scope: _Scope) -> _Returned | None:
    """Mark all that a statement may change or return as unknown."""
    unknown = Unknown(statement)
    nodes = list(ast.walk(statement))
    for node in (node for node in nodes if isinstance(node, ast.Name)):
        value = scope.get(node.id)
        if isinstance(node.ctx, ast.Store):
            scope[node.id] = unknown
        elif isinstance(value, dict):
            value[f"line_{statement.lineno}"] = unknown
        elif isinstance(value, list):
            value.append(unknown)
    if isinstance(statement, ast.FunctionDef):
        return None
    return _Returned(unknown) if any(isinstance(node, ast.Return) for node in nodes) else None
