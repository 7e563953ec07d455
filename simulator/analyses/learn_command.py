"""The warning that goes with a relaxed scheme, and the `simulate learn` command that tests it."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.dotted_keys import get_by_dotted_key
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource
from rehearsal.simulator.planning.sections.own_graphs import OwnGraph
from rehearsal.simulator.planning.sections.section_registry import plan_keys
from rehearsal.simulator.planning.text.overrides import (
    Overrides,
    format_assignments,
    to_overrides,
)

SCHEME_KEY = "synchronization.scheme"
_TABLE = "synchronization"


class PlanOrigin(NamedTuple):
    """The file and the overrides from which a command can load a plan again."""

    path: str
    overrides: Mapping[str, Any]

    @classmethod
    def of(cls, source: PlanSource, overrides: Overrides | None) -> PlanOrigin:
        """Return the origin of `to_plan(source, overrides)`; a plan object has no file."""
        path = os.fspath(source) if isinstance(source, str | os.PathLike) else UNSAVED.path
        return cls(path, {override.key: override.value for override in to_overrides(overrides)})


UNSAVED = PlanOrigin("PLAN.toml", {})


def list_step_warnings(plan: Plan, command: str | None = None) -> list[Finding]:
    """Warn that a relaxed scheme's step time overstates its progress, and say how to test that.

    Args:
        command: The result of `build_learn_command`, if it is known.
    """
    if not plan.synchronization.spec.has_independent_workers:
        return []
    scheme = plan.synchronization.scheme
    text = f"a step of {scheme} may teach the model less than a synchronous one"
    warning = Finding("warning", text, key=SCHEME_KEY)
    if _find_unsupported_setting(plan):
        return [warning]
    advice = "compare the time to a loss"
    return [
        warning,
        Finding("next step", advice, key=SCHEME_KEY, command=command or "simulate learn"),
    ]


def build_learn_command(
    origin: PlanOrigin, base: Plan, winner: Plan, rivals: Sequence[Plan]
) -> str | None:
    """Return the command that trains `winner` with its scheme, all-reduce and those of `rivals`.

    Returns None if the winner is synchronous, `learn` cannot train it, or it needs a graph.

    Args:
        origin: The origin of `base`.
        base: The plan from which `winner` is derived.
    """
    if not winner.synchronization.spec.has_independent_workers or _find_unsupported_setting(winner):
        return None
    before = base.model_dump(by_alias=True, exclude_unset=True)
    after = winner.model_dump(by_alias=True, exclude_unset=True)
    changes = dict(origin.overrides) | {
        key: get_by_dotted_key(after, key)
        for key in plan_keys()
        if get_by_dotted_key(before, key) != get_by_dotted_key(after, key)
    }
    neighbors = (plan.synchronization.neighbors for plan in (winner, *rivals))
    if any(isinstance(value, OwnGraph) for value in (*changes.values(), *neighbors)):
        return None
    # `--scheme` replaces the whole table, including arguments that were set by their bare names.
    tables = Plan.model_fields.keys() - {_TABLE}
    settings = format_assignments(
        {str(k): v for k, v in changes.items() if k.partition(".")[0] in tables}
    )
    options = [
        *(f"--set {setting}" for setting in settings),
        *(f"--scheme {shlex.quote(s)}" for s in dict.fromkeys(_iter_schemes(winner, rivals))),
    ]
    if any("()" in option for option in options):
        options.append("--scheme-file FILE.py")
    return " ".join(["simulate learn", shlex.quote(origin.path), *options])


def _iter_schemes(winner: Plan, rivals: Iterable[Plan]) -> Iterator[str]:
    """Yield the values of `--scheme`, except those that are invalid in the winner's plan."""
    sections = [plan.synchronization for plan in (winner, *rivals)]
    tables = [section.model_dump(by_alias=True, exclude_unset=True) for section in sections]
    if all(section.spec.has_independent_workers for section in sections):
        tables.append({})
    for table in tables:
        with suppress(PlanError):
            if not _find_unsupported_setting(winner.replace({_TABLE: table})):
                yield " ".join([table.pop("scheme", "all-reduce"), *format_assignments(table)])


def _find_unsupported_setting(plan: Plan) -> str:
    from rehearsal.simulator.analyses.learning.schemes.registry import iter_unsupported_settings  # noqa: PLC0415 - NumPy

    return next((issue.problem for issue in iter_unsupported_settings(plan)), "")
