"""Present what a search left out, as findings and as data."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.point_columns import (
    COST,
    COST_BUDGET,
    DEVICES,
    DURATION,
    DURATION_BUDGET,
    ENERGY,
    metric_column,
)
from rehearsal.simulator.analyses.search.goals import Goal
from rehearsal.simulator.analyses.search.proposed_layouts import measure_effect, propose_layout
from rehearsal.simulator.analyses.search.request import DISPATCHER_KEY
from rehearsal.simulator.analyses.search.restrictions import Restriction
from rehearsal.simulator.analyses.search.search_data import SearchData, get_shown_layout
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.table import build_row
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_FIGURES = (
    DEVICES,
    metric_column("step_time_s"),
    DURATION,
    DURATION_BUDGET,
    COST,
    COST_BUDGET,
    ENERGY,
)


def build_option_finding(
    search: SearchData, restriction: Restriction, goal: Goal, *, could_win: bool = False
) -> Finding:
    """Say which option lifts a restriction that has a better layout, and what that gains.

    Its overrides turn the plan of the search's winner into that layout.

    Args:
        could_win: Whether to say that the better layout beats the winners of all other searches.
    """
    winner = get_shown_layout(search)
    better = restriction.better
    gain = restriction.gain
    assert winner and winner.plan and better and gain  # noqa: PT018 - narrows types
    saving = gain / (1 + gain)
    actions = " and ".join(_list_actions(restriction, winner, better))
    text = f"{actions} would cut the {goal.name} by {100 * saving:.0f} %"
    # The gain is that of a simulated layout from a quick search, which a full one may beat. With
    # other kernels it may also gain slightly less, if it drops a saver that is worth under 2 %.
    if not restriction.kernels:
        text += " or more"
    if could_win:
        text += ", so this row could win"
    details = ["these options apply to the plan with the best layout, not to yours"]
    issues = _list_launch_issues(restriction)
    if features := dict.fromkeys(issue.feature for issue in issues if issue.feature):
        details.append(f"{search.request.launcher} lacks {join_names(features, 'and')}")
    finding = Finding(
        "option", text, key=_get_key(restriction), figures={"saving": saving}, details=(*details,)
    )
    effect = replace(measure_effect(better, winner), changes_winner=True)
    return propose_layout(finding, winner.plan, better, effect)


def _list_actions(restriction: Restriction, winner: SweepPoint, better: SweepPoint) -> list[str]:
    actions = ["`--any-library`"] if restriction.library else []
    if kept := restriction.kept:
        changed = [key for key in kept if better.settings.get(key) != winner.settings.get(key)]
        options = (f"--keep {shortest_name(key)}" for key in changed or kept)
        actions.append(f"dropping `{' '.join(options)}`")
    if restriction.dispatcher:
        actions.append(f"`--set {shortest_name(DISPATCHER_KEY)}={restriction.dispatcher}`")
    if restriction.kernels:
        values = {shortest_name(key): better.settings[key] for key in restriction.kernels}
        actions.append(f"`{format_set_options(values)}`")
    return actions


def _get_key(restriction: Restriction) -> str:
    if restriction.dispatcher:
        return DISPATCHER_KEY
    return next(iter((*restriction.kernels, *restriction.kept)), "training.library")


def _list_launch_issues(restriction: Restriction) -> list[PlanIssue]:
    """Return why the library cannot launch the better layout."""
    plan = restriction.better.plan if restriction.better and restriction.library else None
    return list(check_library_support(plan)) if plan else []


def build_restriction_json(restriction: Restriction, search: SearchData) -> dict[str, Any]:
    """Return a restriction and the layout that it excludes, in SI base units."""
    better = restriction.better
    settings = search.list_overrides(better) if better else {}
    issues = _list_launch_issues(restriction)
    dispatcher = {DISPATCHER_KEY: restriction.dispatcher} if restriction.dispatcher else {}
    return {
        "kept": list(restriction.kept),
        "library": restriction.library,
        "dispatcher": restriction.dispatcher,
        "kernels": list(restriction.kernels),
        "is_checked": restriction.is_checked,
        "gain": restriction.gain,
        "better": better
        and {
            "set": settings | dispatcher,
            **build_row(_FIGURES, better),
            "launch_problems": [*dict.fromkeys(issue.problem for issue in issues)],
        },
    }


def build_restriction_row(restrictions: Sequence[Restriction]) -> dict[str, Any]:
    """Return the last columns of a winner's row; None where no gain was found."""
    gains = {
        (bool(item.kept), bool(item.library)): item.gain
        for item in restrictions
        if not item.kernels
    }
    return {
        "gain_without_keep": gains.get((True, False)),
        "gain_with_any_library": gains.get((False, True)),
        "gain_with_other_dispatcher": gains.get((False, False)),
        "gain_unrestricted": max(filter(None, gains.values()), default=None),
    }
