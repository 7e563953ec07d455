"""Say what a shared fabric does to the winner of a search, from the ranges of the rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rehearsal.simulator.analyses.order_confidence import MIN_LEAD
from rehearsal.simulator.analyses.search.conclusion import Row
from rehearsal.simulator.analyses.search.goals import GOALS, Goal
from rehearsal.simulator.analyses.search.layout_evaluation import step_time
from rehearsal.simulator.analyses.shared_fabric import (
    find_better_on_shared_fabric,
    get_shared_fabric_slowdown,
)
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.planning.sections.short_keys import BUS_BANDWIDTH_KEY

_MAX_RIVALS = 4  # the range of each may take a prediction
_HINT = (
    "to rank on your own fabric, set bus_bandwidth and ring_step, or fit them to logs on several"
    " node counts"
)


def list_fabric_findings(winner: Row, goal: Goal, *rival_groups: Sequence[Row]) -> list[Finding]:
    """Say that the winner needs a tuned fabric; that is relevant if a rival clearly wins without.

    Args:
        rival_groups: Other rows, the best first. The first group with a better row decides.
    """
    slowdown = get_shared_fabric_slowdown(winner.point)
    if slowdown < MIN_LEAD:
        return []
    time = slowdown * step_time(winner.point)
    text = f"a tuned fabric; on a shared one, the winner's step takes about {format_seconds(time)}"
    figures = {"shared_fabric_step_time_s": time}
    finding = Finding("assumed", text, key=BUS_BANDWIDTH_KEY, figures=figures, is_relevant=False)
    command = "simulate calibrate --from-nccl-tests LOG"
    hint = Finding("next step", _HINT, key=BUS_BANDWIDTH_KEY, command=command, is_relevant=False)
    better = (_find_better_row(winner, rivals, goal) for rivals in rival_groups)
    if rival := next(filter(None, better), None):
        time = get_shared_fabric_slowdown(rival.point) * step_time(rival.point)
        finding = replace(
            finding,
            text=f"{text}, and {rival.name} is better, at {format_seconds(time)}",
            figures=figures | {"rival_shared_fabric_step_time_s": time},
            is_relevant=True,
        )
    return [finding, hint]


def _find_better_row(winner: Row, rivals: Sequence[Row], goal: Goal) -> Row | None:
    """Return the best of the first rivals on a shared fabric, if it clearly beats the winner."""
    if goal is GOALS["devices"]:  # a fabric changes no count, so the time decides among equals
        equals = [row for row in (winner, *rivals) if row.value == winner.value]
        winner, *rivals = (row._replace(value=step_time(row.point)) for row in equals)
    candidates = [(rival.value, rival.point) for rival in rivals[:_MAX_RIVALS]]
    index = find_better_on_shared_fabric((winner.value, winner.point), candidates)
    return None if index is None else rivals[index]
