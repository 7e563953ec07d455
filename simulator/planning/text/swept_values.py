"""Parse the values of a swept key, as `--over` and the `over` argument of a function take them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from re import match, split, sub
from typing import Any, TypeVar

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.sections.short_keys import expand_value_key
from rehearsal.simulator.planning.text.overrides import Overrides, parse_value, to_overrides
from rehearsal.simulator.primitives.value_ranges import RANGE_HELP, expand_range
from rehearsal.units import parse_count

LABEL_KEYS = frozenset({"cluster.network.seed", "parallelism.zero", "training.fraction"})
"""The numbers of these keys are labels: their ranges count by one, and they have no curves."""

_MODEL_SIZE_NAMES = ("model.parameters", "parameters")

T = TypeVar("T")


def parse_swept_values(over: Any, tables: Collection[str] | None = None) -> Any:
    """Return `over` with each text, such as `1,4..64`, replaced by the list of its values.

    Raises:
        PlanError: a text has no values or a bad range.
    """
    if not isinstance(over, Mapping):
        return over  # `expand_sweep` has the message
    return {group: _list_values(group, values, tables) for group, values in over.items()}


def _list_values(group: Any, values: Any, tables: Collection[str] | None) -> Any:
    # On a curve, the B of `8B` would read as bytes.
    if group in _MODEL_SIZE_NAMES and isinstance(values, str):
        values = sub(r"\d+(\.\d+)? ?[A-Za-z]\b", lambda size: str(_parse_size(size[0])), values)
    elif group in _MODEL_SIZE_NAMES and isinstance(values, list | tuple):
        values = [*map(_parse_size, values)]
    if not isinstance(values, str):
        return values
    return [*_iter_values([group] if isinstance(group, str) else group, values, tables)]


def _parse_size(value: Any) -> Any:
    """Return a size such as `8B` as a number, and any other value as it is."""
    return (isinstance(value, str) and parse_count(value)) or value


def load_swept_plan(load: Callable[[Any], T], overrides: Overrides | None, over: Any) -> T:
    """Call `load(overrides)`. If the plan needs a swept key, add a value of that key.

    It may need the length of its run, or the scheme that an override such as `period` belongs to.
    """
    try:
        return load(overrides)
    except PlanError:
        with suppress(PlanError, TypeError, IndexError, AttributeError):  # report the first error
            stated = {each.raw_key: each.value for each in to_overrides(overrides)}
            for settings in _iter_first_settings(over):
                with suppress(PlanError):
                    return load(stated | settings)
        raise


def _iter_first_settings(over: Any) -> Iterator[dict[str, Any]]:
    """Yield the first value of every swept key, and then each other scheme or topology too."""
    swept = parse_swept_values(over)
    first = {key: values[0] for key, values in swept.items() if isinstance(key, str)}
    yield first
    for key in first:
        if key.rpartition(".")[2] in {"scheme", "topology"}:
            for value in swept[key][1:]:
                yield first | {key: value}


def _iter_values(keys: Sequence[str], text: str, tables: Collection[str] | None) -> Iterator[Any]:
    def reject(problem: str, hint: str) -> PlanError:
        return PlanError([PlanIssue("+".join(keys), problem, hint)], "the request")

    for item in map(str.strip, split(r",(?![^\[\]]*\])", text)):  # commas outside arrays
        if not item:
            example = ",".join("+".join(f"V{n}" for _ in keys) for n in (1, 2))
            raise reject("has no values", f"write --over {'+'.join(keys)}={example}")
        if len(keys) > 1:
            if item.count("+") + 1 != len(keys):
                problem = f"needs {len(keys)} values per point, got '{item}'"
                raise reject(problem, "separate them with +")
            yield tuple(parse_value(value.strip()) for value in item.split("+"))
        elif match(r"-?\.?\d.*\.\.(?!/)", item):  # but not a path
            try:
                yield from expand_range(
                    item, counts=expand_value_key(keys[0], tables) in LABEL_KEYS
                )
            except ValueError as error:
                raise reject(str(error), RANGE_HELP) from None
        else:
            yield parse_value(item)
