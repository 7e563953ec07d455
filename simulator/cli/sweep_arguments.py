"""Parse `--over KEY=V1,V2` arguments, with ranges and joined keys."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from re import fullmatch, split
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue

_MAX_RANGE_LENGTH = 10_000
RANGE_HELP = "4..64 means 4,8,16,32,64, 4..64:4 means 4,8,12,...,64, and 0..3 means 0,1,2,3"
# The values of these keys are labels and not sizes, so that their ranges do not double.
_LABEL_KEYS = frozenset({"cluster.network.seed", "parallelism.zero", "training.fraction"})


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
    from rehearsal.simulator.planning.tables.short_keys import expand_value_key

    values_by_key: dict[Any, list[Any]] = {}
    issues: list[PlanIssue] = []
    earlier_keys: list[str] = []
    for text in over:
        name, _, values = text.partition("=")
        names = tuple(name.split("+") if allow_joined_keys else [name])
        keys = tuple(expand_value_key(name, tables) for name in names)
        option_text, step = f"--over {text}", 1 if keys[0] in _LABEL_KEYS else None
        new_issues = [*_iter_key_issues(keys, earlier_keys, option_text)]
        if not new_issues:
            new_issues = [*_iter_value_issues(names, values, step, option_text)]
        issues += new_issues
        earlier_keys += keys
        key = names[0] if len(names) == 1 else names
        values_by_key[key] = [] if new_issues else list(_iter_values(values, len(keys), step))
    if issues:
        raise PlanError(issues, "the command line")
    return values_by_key


def _iter_key_issues(
    keys: tuple[str, ...], earlier_keys: list[str], option_text: str
) -> Iterator[PlanIssue]:
    from rehearsal.simulator.planning.tables.short_keys import is_plan_key
    from rehearsal.simulator.planning.text.suggestions import unknown_dotted_key_issue

    for index, key in enumerate(keys):
        if not is_plan_key(key):
            yield replace(unknown_dotted_key_issue(key), override=option_text)
        elif key in earlier_keys or key in keys[:index]:
            yield PlanIssue(key, "is given twice", override=option_text)


def _iter_value_issues(
    keys: tuple[str, ...], values: str, step: int | None, option_text: str
) -> Iterator[PlanIssue]:
    key, value_texts = "+".join(keys), _split_values(values)
    if not all(value_text.strip() for value_text in value_texts):
        example = ",".join("+".join(f"V{n}" for _ in keys) for n in (1, 2))
        yield PlanIssue(key, "has no values", f"write --over {key}={example}", override=option_text)
    for value_text in value_texts:
        num_values = value_text.count("+") + 1
        if len(keys) > 1 and num_values != len(keys):
            problem = f"needs {len(keys)} values per point, got '{value_text}'"
            yield PlanIssue(key, problem, "separate them with +", override=option_text)
        if len(keys) == 1 and _is_range(value_text) and parse_int_range(value_text, step) is None:
            yield PlanIssue(
                key,
                f"'{value_text}' is an empty or too long range",
                RANGE_HELP,
                override=option_text,
            )


def _iter_values(text: str, num_keys: int, step: int | None) -> Iterator[Any]:
    """Yield the comma-separated values of an `--over` option, expanding ranges like `4..64`."""
    from rehearsal.simulator.planning.text.overrides import parse_value

    for value_text in map(str.strip, _split_values(text)):
        if num_keys > 1:
            yield tuple(parse_value(value.strip()) for value in value_text.split("+"))
        elif _is_range(value_text):
            yield from parse_int_range(value_text, step) or ()
        else:
            yield parse_value(value_text)


def _split_values(text: str) -> list[str]:
    """Split at the commas that are outside arrays.

    >>> _split_values("[16, 8],[12,12],4")
    ['[16, 8]', '[12,12]', '4']
    """
    return split(r",(?![^\[\]]*\])", text)


def _is_range(text: str) -> bool:
    return fullmatch(r"\s*\d+\.\.\d+(:\d+)?\s*", text) is not None


def parse_int_range(text: str, default_step: int | None = None) -> list[int] | None:
    """Expand `4`, `4..64` or `4..64:4`; return None for an invalid or empty range.

    Without a step, the values double, unless they start at 0.

    >>> parse_int_range("4..20"), parse_int_range("4..20:4")
    ([4, 8, 16], [4, 8, 12, 16, 20])
    """
    match = fullmatch(r"\s*(\d+)(?:\.\.(\d+)(?::(\d+))?)?\s*", text)
    if match is None:
        return None
    first, last = int(match[1]), int(match[2] or match[1])
    step = int(match[3]) if match[3] else default_step or (None if first else 1)
    if first > last or step == 0:
        return None
    if step:
        return list(range(first, last + 1, step)) if last / step < _MAX_RANGE_LENGTH else None
    values = [first]
    while 2 * values[-1] <= last:
        values.append(2 * values[-1])
    return values
