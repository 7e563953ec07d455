"""Record the plans and the arguments from which a result came."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.plan_source import list_sources
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.file_reader import read_text

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

_PLAN_ARGUMENTS = ("plan", "first", "second")
_RUNTIME_ARGUMENTS = ("on", "fresh")  # they change no result, and an address is private


class PlanText(NamedTuple):
    """A plan file as it was when the question was asked; its path is absolute."""

    path: Path
    text: str


class Question(NamedTuple):
    """A call of a public function.

    Fields:
        function: Its name in `rehearsal`.
        sources: A `PlanText`, a plan or a dict for each plan. Anything else cannot be read again.
        arguments: The other arguments, except those that have their default.
        is_list: Whether the plans were given as one list.
        trace: The absolute path of a trace to compare with.
    """

    function: str
    sources: Sequence[object]
    arguments: Mapping[str, Any]
    is_list: bool = False
    trace: Path | None = None


def records_question(
    *, ignored: Collection[str] = ()
) -> Callable[[Callable[_Arguments, _Result]], Callable[_Arguments, _Result]]:
    """Decorate a public function, so that its result has the call as `_question`.

    Args:
        ignored: Further arguments that do not change the result.
    """

    def decorate(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
        signature = inspect.signature(function)

        @wraps(function)
        def ask(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
            call = signature.bind(*args, **kwargs)
            for name, value in call.arguments.items():
                if isinstance(value, Iterator):  # it can be read only once
                    call.arguments[name] = list(value)
            question = _build_question(function.__name__, call, ignored)
            result = function(*call.args, **call.kwargs)
            object.__setattr__(result, "_question", question)  # results are frozen
            return result

        return ask

    return decorate


def restate_question(result: Any, paths: Sequence[str], **arguments: Any) -> None:
    """Replace the plans that a command has loaded by its files, and arguments by what was typed."""
    question: Question = result._question  # noqa: SLF001 - hidden from users
    typed = {name: value for name, value in arguments.items() if value}
    restated = question._replace(
        sources=[*map(_capture, paths)], arguments={**question.arguments, **typed}
    )
    object.__setattr__(result, "_question", restated)


def _build_question(
    function: str, call: inspect.BoundArguments, ignored: Collection[str]
) -> Question:
    arguments = {}
    plans = []
    for name, value in call.arguments.items():
        if name in _PLAN_ARGUMENTS:
            plans.append(value)
        elif name not in {*_RUNTIME_ARGUMENTS, *ignored}:
            copy = to_builtin_types(value)
            is_empty = isinstance(copy, list | tuple | dict) and not copy
            if not is_empty and copy != call.signature.parameters[name].default:
                arguments[name] = copy
    trace = Path(str(arguments.pop("trace"))).absolute() if "trace" in arguments else None
    sources = [each for each in plans if each is not None]
    is_list = len(sources) == 1 and type(sources[0]) in {list, tuple}  # a named tuple is one input
    if is_list:
        sources = list_sources(sources[0])
    return Question(function, [*map(_capture, sources)], arguments, is_list, trace)


def _capture(source: object) -> object:
    """Return a plan's source in a form that later changes to a file or a dict do not reach."""
    if isinstance(source, PlanFile):
        return source
    if isinstance(source, Mapping):
        return to_builtin_types(source)
    # Reading a pipe would take the plan from the function.
    if isinstance(source, str | os.PathLike) and os.path.isfile(source):  # noqa: PTH113 - Path raises on long names
        with suppress(PlanError):  # the function reports it
            return PlanText(Path(source).absolute(), read_text(source))
    return None
