"""The lines that name the winner of a search over the size of the model."""

from __future__ import annotations

from rehearsal.simulator.analyses.search.conclusion import Row, build_best_finding, name_settings
from rehearsal.simulator.analyses.search.goals import Goal
from rehearsal.simulator.analyses.search.hardware_data import HardwareResult
from rehearsal.simulator.analyses.search.layout_formatting import name_layout
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import pluralize


def state_largest_model(winner: HardwareResult, row: Row, goal: Goal) -> Finding:
    """Give the size, layout, duration and cost of the largest model that qualifies."""
    assert winner.search
    request = winner.search.request
    layout = Layout.from_point(row.point)
    name = name_layout(layout)
    if len(request.nodes) > 1:
        name += f", on {pluralize(layout.nodes, 'node')}"
    name += f" ({name_settings(winner.settings)})"
    scope = f" layout of the largest model {'within the limits' if request.limits else 'that fits'}"
    return build_best_finding(winner.search, row, name, goal, scope)
