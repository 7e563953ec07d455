"""Parse `--over KEY=V1,V2` arguments, with ranges and joined keys."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue


def parse_over_options(
    over: Sequence[str], *, allow_joined_keys: bool = False, tables: Collection[str] | None = None
) -> dict[Any, list[Any]]:
    """Return the values of each `--over` option, by key as written.

    Args:
        over: Option values such as `cluster.nodes=4..64`.
        allow_joined_keys: Accept keys that vary together, as in `A+B=1+2,3+4`. They appear as a
            tuple in the result.
        tables: The top-level tables in which short keys are looked up. Default: all.

    Raises:
        PlanError: lists every invalid option.
    """
    from rehearsal.simulator.planning.sections.short_keys import expand_value_key
    from rehearsal.simulator.planning.text.swept_values import parse_swept_values

    values_by_key: dict[Any, list[Any]] = {}
    issues: list[PlanIssue] = []
    earlier_keys: list[str] = []
    for text in over:
        name, _, values = text.partition("=")
        names = tuple(name.split("+") if allow_joined_keys else [name])
        keys = tuple(expand_value_key(name, tables) for name in names)
        option_text = f"--over {text}"
        key_issues = [*_iter_key_issues(keys, earlier_keys, option_text)]
        issues += key_issues
        earlier_keys += keys
        try:
            if not key_issues:
                values_by_key |= parse_swept_values({names if names[1:] else name: values}, tables)
        except PlanError as error:
            issues += (replace(issue, override=option_text) for issue in error.faults)
    if issues:
        raise PlanError(issues, "the command line")
    return values_by_key


def _iter_key_issues(
    keys: tuple[str, ...], earlier_keys: list[str], option_text: str
) -> Iterator[PlanIssue]:
    from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY
    from rehearsal.simulator.planning.sections.short_keys import is_plan_key
    from rehearsal.simulator.planning.text.unknown_keys import unknown_dotted_key_issue
    from rehearsal.simulator.primitives.scheme_functions.function import supplied_names

    for index, key in enumerate(keys):
        # Only the sweep knows its functions, so it checks the names of their arguments.
        may_be_argument = key.isidentifier() and bool(supplied_names.get())
        if not (is_plan_key(key) or key == KIND_KEY or may_be_argument):
            yield replace(unknown_dotted_key_issue(key), override=option_text)
        elif key in earlier_keys or key in keys[:index]:
            yield PlanIssue(key, "is given twice", override=option_text)
