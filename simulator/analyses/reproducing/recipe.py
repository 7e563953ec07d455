"""Turn a question into the plan files and the command with which a reader can ask it again."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from pathlib import Path

from rehearsal.simulator.analyses.learn_command import UNSAVED
from rehearsal.simulator.analyses.plan_lists import name_plan_file
from rehearsal.simulator.analyses.reproducing.invocation import (
    format_call,
    format_command,
    is_literal,
)
from rehearsal.simulator.analyses.reproducing.local_paths import LocalFolders
from rehearsal.simulator.analyses.reproducing.question import PlanText, Question
from rehearsal.simulator.output.html_page.answer_page import Recipe
from rehearsal.simulator.planning.plan_file import PlanFile, list_plan_files, read_source
from rehearsal.simulator.planning.text.overrides import apply_overrides
from rehearsal.simulator.planning.text.overwrite_protection import (
    list_inputs,
    list_measurement_files,
)
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction

_VALUE_SEPARATORS = re.compile(r"[,+=]")


def list_question_files(question: Question | None, plans: Sequence[PlanFile]) -> list[Path]:
    """Return every file that a result was made from, the plans' own files first."""
    files = [file for plan in plans for file in list_plan_files(plan)]
    if question is None:
        return files
    paths = [source.path for source in question.sources if isinstance(source, PlanText)]
    named = list_inputs(_list_words(question.arguments))
    if question.trace:
        named += [question.trace, *map(Path, list_measurement_files(question.trace))]
    return [*dict.fromkeys([*paths, *files, *named])]


def _list_words(value: object) -> list[str]:
    """Return the parts of some arguments that could be the name of a file."""
    if isinstance(value, str):
        return [value, *_VALUE_SEPARATORS.split(value)]
    if isinstance(value, Mapping):
        value = [*value.values()]
    items = value if isinstance(value, list | tuple) else ()
    return [word for item in items for word in _list_words(item)]


def build_recipe(
    question: Question, plans: Mapping[str, PlanFile], folders: LocalFolders
) -> Recipe:
    """Return how to ask a question again.

    Args:
        plans: The plans that were loaded from its sources, by their names in the result.
    """
    texts: dict[str, str] = {}
    files: list[str] = []
    # After Ctrl-C, a result may lack its last plans.
    for source, entry in zip_longest(question.sources, plans.items()):
        name, plan = entry or ("", None)
        if isinstance(source, PlanText):
            file = folders.hide(source.path)
        else:
            file = name_plan_file(name) if question.sources[1:] else UNSAVED.path
        text = _format_plan(source, plan)
        while texts.setdefault(file, text) != text:
            file = f"{len(files) + 1}/{file}"
        files.append(file)
    if question.trace:
        files.append(folders.hide(question.trace))
    question = _with_scheme_file(question, [*plans.values()])
    command = format_command(question, files)
    return Recipe(
        code=command or format_call(question, files) or "",
        is_python=command is None,
        plans=texts,
        other_files=[*map(folders.hide, _list_other_files(question, [*plans.values()]))],
    )


def _format_plan(source: object, loaded: PlanFile | None) -> str:
    if isinstance(source, PlanText):
        return source.text
    if isinstance(source, Mapping) and is_literal(source):  # it may lack a valid layout
        tables, _ = apply_overrides(*read_source(source))
        return to_toml(_without_unset(tables))
    plan = source if isinstance(source, PlanFile) else loaded
    return f"{plan}\n" if plan else "# This plan cannot be read again.\n"


def _without_unset(table: Mapping[str, object]) -> dict[str, object]:
    return {
        name: _without_unset(value) if isinstance(value, Mapping) else value
        for name, value in table.items()
        if value is not None
    }


def _with_scheme_file(question: Question, plans: Sequence[PlanFile]) -> Question:
    """Add the file of a plan's scheme function, which its TOML only names."""
    schemes = (getattr(vars(plan).get("synchronization"), "scheme", None) for plan in plans)
    function = next((each for each in schemes if isinstance(each, SchemeFunction)), None)
    if function is None or "scheme_file" in question.arguments:
        return question
    file = function.source_file if Path(function.source_file).is_file() else "FILE.py"
    return question._replace(arguments={**question.arguments, "scheme_file": file})


def _list_other_files(question: Question, plans: Sequence[PlanFile]) -> list[Path]:
    """Return the inputs that a page does not include. A folder stands for its traces."""
    included = {getattr(plan, "read_path", None) for plan in plans}
    included |= {source.path for source in question.sources if isinstance(source, PlanText)}
    return [
        file
        for file in list_question_files(question, plans)
        if file not in included and file.parent != question.trace
    ]
