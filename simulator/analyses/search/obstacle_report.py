"""The findings of a search without a layout: its remedies, and the search to run next."""

from __future__ import annotations

from rehearsal.simulator.analyses.search.proposed_layouts import measure_effect, propose_layout
from rehearsal.simulator.analyses.search.search_data import Obstacle, SearchData
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.oom_remedies import MIN_NOTED_SLOWDOWN, OFFLOADING
from rehearsal.units import format_memory, format_quantity


def describe_remedy(obstacle: Obstacle) -> str:
    """Give the change with which a layout fits, and that layout's figures."""
    metrics = obstacle.point.measures if obstacle.point else None
    assert metrics
    step = f"{format_quantity(metrics.step_time_s, 's')} per step"
    slowdown = metrics.whole_uncertainty.get_range(OFFLOADING).high
    if slowdown > MIN_NOTED_SLOWDOWN:
        step += f", or {format_quantity(slowdown * metrics.step_time_s, 's')} on a slow host"
    peak = format_memory(metrics.memory_peak_bytes)
    risk = "" if metrics.verdict_if_launched == "yes" else ", OOM risk"
    caveat = " (changes the training)" if obstacle.changes_training else ""
    return f"with {obstacle.remedy}{caveat}, a layout fits ({step}, {peak}{risk})"


def list_remedy_findings(
    search: SearchData, obstacle: Obstacle, *, could_win: bool = False
) -> list[Finding]:
    """Return an obstacle's remedy, if it has one, and the same with all keys of its layout.

    Those keys are too many for the screen, and the next search chooses them again.

    Args:
        could_win: Whether to say that this layout beats the winners of all other searches.
    """
    if not (obstacle.point and (metrics := obstacle.point.measures)):
        return []
    figures = {"step_time_s": metrics.step_time_s, "memory_peak_bytes": metrics.memory_peak_bytes}
    key = next(iter(obstacle.change), "")
    outlook = ", so this row could win" if could_win else ""
    remedy = Finding("remedy", describe_remedy(obstacle) + outlook, key=key, figures=figures)
    text = f"the layout that fits with {obstacle.remedy}"
    layout = Finding("remedy", text, key=key, figures=figures, is_relevant=False)
    effect = measure_effect(obstacle.point)
    return [remedy, propose_layout(layout, search.request.plan, obstacle.point, effect)]


def advise_on_obstacle(obstacle: Obstacle) -> Finding:
    """Return the search to run next, which has the obstacle's remedy."""
    if obstacle.point is None:
        if obstacle.is_about_memory:
            return Finding("next step", "try a GPU with more memory, or a smaller job")
        return Finding("next step", "correct the plan")
    settings = {shortest_name(key): value for key, value in obstacle.change.items()}
    command = " ".join(filter(None, [obstacle.option, format_set_options(settings)]))
    if not command:
        return Finding("next step", f"search again, with {obstacle.remedy}")
    return Finding("next step", "search again", command=command)


def abbreviate_remedy(obstacle: Obstacle | None) -> str:
    """Name an obstacle's remedy briefly enough for a table; empty if there is none."""
    if obstacle is None:
        return ""
    names = (
        shortest_name(key) if value is True else f"{shortest_name(key)} = {value}"
        for key, value in obstacle.change.items()
    )
    return obstacle.relaxation or ", ".join(names)
