"""What a user would do after reading a sweep, besides measuring its unknowns."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.simulator.analyses.learn_command import PlanOrigin
from rehearsal.simulator.analyses.scaling.answers.question import find_nearest_to_fit
from rehearsal.simulator.analyses.scaling.sweep_axes import Position
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.analyses.scaling.thresholds.conditions import bind_limits, measure_slack
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.text.overrides import format_set_options

_INTERRUPTED = Finding(
    "incomplete", "the sweep was interrupted; these are the points that had finished"
)
_RUN_AGAIN = Finding("next step", "run the sweep again for the rest")
_CORRECT = Finding("next step", "correct what makes the rows invalid, and run the sweep again")


def choose_next_steps(
    view: SweepView,
    measurements: Sequence[Finding],
    origins: Sequence[PlanOrigin],
    *,
    is_interrupted: bool,
) -> list[Finding]:
    """Return the next steps of a sweep, of which at least one is relevant.

    Args:
        measurements: Those that would narrow the times. They are details if times do not decide.
        origins: That of the base plan of each row.
    """
    details = [replace(each, is_relevant=False) for each in measurements]
    if is_interrupted:
        return [_INTERRUPTED, _RUN_AGAIN, *details]
    if step := _find_urgent_step(view, origins):
        return [step, *details]
    if any(each.is_relevant for each in measurements):
        return [*measurements]
    grid = view.grid
    position = view.best or next(k for k, point in grid.points.items() if point.is_feasible)
    return [_propose(view, origins, position, "see its whole report", ""), *measurements]


def _find_urgent_step(view: SweepView, origins: Sequence[PlanOrigin]) -> Finding | None:
    """Return the step if the sweep turns on memory, or no row will do."""
    grid = view.grid
    feasible = {position: point for position, point in grid.points.items() if point.is_feasible}
    nearest = find_nearest_to_fit(grid)
    if not (feasible or nearest):
        return _CORRECT
    if not feasible:
        return _propose(view, origins, nearest[0], "search for a layout that fits", "search")
    if view.limits and view.best is not None:
        limits = bind_limits(view.limits, grid.points.values())
        slacks = {
            position: measure_slack(limits, point) or 0.0 for position, point in feasible.items()
        }
        closest = max(slacks, key=slacks.__getitem__)
        if slacks[closest] < 0 and not any(scan.thresholds for scan in view.scans):
            return _propose(view, origins, closest, "search for a faster layout", "search")
    elif view.quantity.name == "peak memory" and not view.limits:
        position = next(iter(nearest), view.best or next(iter(feasible)))
        return _propose(view, origins, position, "see what takes its memory", "")
    return None


def _propose(
    view: SweepView, origins: Sequence[PlanOrigin], position: Position, text: str, verb: str
) -> Finding:
    """Return a step that runs `simulate` or one of its verbs on a row's plan."""
    grid = view.grid
    origin = origins[grid.rows[position]]
    overrides = {**origin.overrides, **grid.propose(position)["overrides"]}
    command = ""
    if all(map(_is_plain, overrides.values())):
        words = ["simulate", verb, shlex.quote(origin.path), format_set_options(overrides)]
        command = " ".join(filter(None, words))
    return Finding("next step", text, rows=grid.find_rows([position]), command=command)


def _is_plain(value: Any) -> bool:
    """Return whether `--set` can give a value, unlike a user's function or graph."""
    if isinstance(value, Mapping):
        return all(map(_is_plain, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    return value is None or type(value) in {str, int, float, bool}
