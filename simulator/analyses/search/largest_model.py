"""The lines that name the winner of a search over the size of the model."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.search.conclusion import Row, build_best_finding, name_settings
from rehearsal.simulator.analyses.search.goals import Goal
from rehearsal.simulator.analyses.search.hardware_data import HardwareResult
from rehearsal.simulator.analyses.search.model_sizes import get_model_size
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.variants import MODEL_SIZE_KEY


def state_largest_model(winner: HardwareResult, row: Row, goal: Goal) -> Finding:
    """Give the size, layout, duration and cost of the largest model that qualifies."""
    assert winner.search
    request = winner.search.request
    layout = Layout.from_point(row.point)
    name = name_settings(winner.settings)
    if len(request.nodes) > 1:
        name += f", on {pluralize(layout.nodes, 'node')}"
    scope = "within the limits" if request.limits else "that fits"
    subject = f"the largest model {scope} is {name}"
    return build_best_finding(winner.search, row, subject, goal, has_layout=True)


def name_next_largest(ranked: Sequence[HardwareResult]) -> Finding | None:
    """Of several plans, give the largest model of the one that comes second."""
    first = ranked[0].settings.get(PLAN_KEY)
    for row, result in enumerate(ranked):
        if (name := result.settings.get(PLAN_KEY)) != first:
            size = get_model_size(result.settings)
            text = f"{name} allows {name_settings({MODEL_SIZE_KEY: size})}"
            return Finding("runner-up", text, rows=(0, row), figures={"parameters": size})
    return None
