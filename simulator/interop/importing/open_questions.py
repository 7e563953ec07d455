"""Turn the questions that the user has not answered into errors at the lines of the job's files."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.importing.job_files import InputFile
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import Question
from rehearsal.simulator.planning.text.toml_writer import toml_comment

_UNANSWERED = "?"
"""No key accepts this value, so the printed plan gives no verdict until the user replaces it."""
_SETTING = re.compile(r"-*([\w.-]*)[ =]*(\S*)")


def list_open_questions(
    builder: PlanBuilder, stated_keys: Collection[str], files: Iterable[InputFile]
) -> list[PlanIssue]:
    """Return an error for each question whose key is not stated, and note the others' settings."""
    settings_by_question: dict[Question, dict[str, None]] = {}
    for setting, question in builder.questions:
        key = question.key
        if key in stated_keys or (key == "model.name" and builder.has_user_architecture):
            builder.ignore(setting, f"replaced by the stated {key}")
        elif question.is_moot_if_set and key in builder.values:
            builder.warn(setting, f"not modelled together with {key}")
        else:
            settings_by_question.setdefault(question, {})[setting] = None
    job_files = list(files)
    return [
        _describe(question, list(settings), job_files)
        for question, settings in settings_by_question.items()
    ]


def leave_unanswered(builder: PlanBuilder) -> None:
    """Give the key of each open question a value that the user has to replace."""
    for issue in builder.open_questions:
        builder.set(issue.key, _UNANSWERED, issue.problem)


def _describe(question: Question, settings: list[str], files: list[InputFile]) -> PlanIssue:
    located = ", ".join(f"{setting}{_locate(setting, files)}" for setting in settings)
    # Comments have no control characters, which a terminal would interpret.
    problem = toml_comment(f"{located}: {question.problem}")[2:]
    hint = f"add --set {question.key}=… {question.choices}"
    return PlanIssue(question.key, problem, hint)


def _locate(setting: str, files: list[InputFile]) -> str:
    """Return ` (file, line N)` for the likeliest line of a setting; empty if there is none.

    A setting may have been renamed, or be nested in a config. Its value then helps to find it.
    """
    match = _SETTING.match(setting)
    assert match is not None, "every part of the pattern is optional"
    name, value = (text.lower().replace("-", "_") for text in match.groups())
    value = value.strip("'\"[],")
    is_telling = len(value) > 3 and value not in {"true", "false"}
    patterns = [
        re.compile(rf"(?<![a-z\d])(?<![a-z\d]_){re.escape(text)}(?!\w)")
        for text in (name, name.rpartition(".")[2])
    ]
    best_score = 0
    location = ""
    for file in files:
        for number, line in enumerate(file.text.splitlines(), 1):
            code = line.partition("#")[0].lower().replace("-", "_")
            score = sum(bool(name and pattern.search(code)) for pattern in patterns)
            if value and value in code and (score or is_telling):
                score += 3 if is_telling else 1
            if score > best_score:
                best_score = score
                location = f" ({file.path.name}, line {number})"
    return location
