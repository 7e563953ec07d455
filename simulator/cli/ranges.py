"""Values on the command line: `--over KEY=V1,V2`, ranges of numbers, keys together."""

# ruff: noqa: PLC0415 - only what varies something imports all this

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from re import fullmatch
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rehearsal.simulator.errors import Fault

_MOST = 10_000  # numbers of a range
GRAMMAR = "4..64 means 4,8,16,32,64 and 4..64:4 means 4,8,12,...,64"


def ranges(over: Sequence[str], *, together: bool = False) -> dict[Any, list[Any]]:
    """Values of each `--over`, by key.

    Args:
        over: such as `cluster.nodes=4..64`.
        together: whether keys may change together, as in `A+B=1+2,3+4`; the result has
            a tuple of them then.

    Raises:
        PlanError: with every fault.
    """
    from rehearsal.simulator.errors import PlanError
    from rehearsal.simulator.planning.tables.aliases import canonical_key

    found: dict[Any, list[Any]] = {}
    faults: list[Fault] = []
    for text in over:
        name, _, values = text.partition("=")
        keys = tuple(map(canonical_key, name.split("+") if together else [name]))
        given = f"--over {text}"
        problems = [*_key_faults(keys, found, given)]
        if not problems:
            problems = [*_value_faults(keys, values, given)]
        faults += problems
        key = keys[0] if len(keys) == 1 else keys
        found[key] = [] if problems else list(_values(values, len(keys)))
    if faults:
        raise PlanError(faults, "the command line")
    return found


def _key_faults(keys: tuple[str, ...], found: dict[Any, list[Any]], given: str) -> Iterator[Fault]:
    from rehearsal.simulator.errors import Fault
    from rehearsal.simulator.planning.tables.index import plan_keys
    from rehearsal.simulator.planning.text.hints import unknown_path

    known = [key for each in found for key in ([each] if isinstance(each, str) else each)]
    for number, key in enumerate(keys):
        if key not in plan_keys():
            yield replace(unknown_path(key), given=given)
        elif key in known or key in keys[:number]:
            yield Fault(key, "is given twice", given=given)


def _value_faults(keys: tuple[str, ...], values: str, given: str) -> Iterator[Fault]:
    from rehearsal.simulator.errors import Fault

    key, parts = "+".join(keys), values.split(",")
    if not all(part.strip() for part in parts):
        example = ",".join("+".join(f"V{n}" for _ in keys) for n in (1, 2))
        yield Fault(key, "has no values", f"write --over {key}={example}", given=given)
    for part in parts:
        count = part.count("+") + 1
        if len(keys) > 1 and count != len(keys):
            problem = f"needs {len(keys)} values per point, got '{part}'"
            yield Fault(key, problem, "separate them with +", given=given)
        if len(keys) == 1 and _is_range(part) and numbers(part) is None:
            yield Fault(key, f"'{part}' is an empty or too long range", GRAMMAR, given=given)


def _values(text: str, count: int) -> Iterator[Any]:
    """Values between commas, those of ranges one by one."""
    from rehearsal.simulator.planning.text.overrides import parse_value

    for part in map(str.strip, text.split(",")):
        if count > 1:
            yield tuple(parse_value(each.strip()) for each in part.split("+"))
        elif _is_range(part):
            yield from numbers(part) or ()
        else:
            yield parse_value(part)


def _is_range(text: str) -> bool:
    return fullmatch(r"\s*\d+\.\.\d+(:\d+)?\s*", text) is not None


def numbers(text: str) -> list[int] | None:
    """Whole numbers of `4`, of `4..64` or of `4..64:4`; None if there are none.

    >>> numbers("4..20"), numbers("4..20:4")
    ([4, 8, 16], [4, 8, 12, 16, 20])
    """
    found = fullmatch(r"\s*(\d+)(?:\.\.(\d+)(?::(\d+))?)?\s*", text)
    if found is None:
        return None
    first, last = int(found[1]), int(found[2] or found[1])
    step = None if found[3] is None else int(found[3])
    if not first <= last or step == 0 or (step is None and not first < last * 2):
        return None
    if step:
        return list(range(first, last + 1, step)) if last / step < _MOST else None
    doubled = [first]
    while 0 < 2 * doubled[-1] <= last:
        doubled.append(2 * doubled[-1])
    return doubled
