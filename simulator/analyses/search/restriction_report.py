"""Present what a search left out, in words and as data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rehearsal.simulator.analyses.point_columns import (
    COST,
    COST_BUDGET,
    DEVICES,
    DURATION,
    DURATION_BUDGET,
    ENERGY,
    metric_column,
)
from rehearsal.simulator.analyses.search.conclusion import Goal
from rehearsal.simulator.analyses.search.request import DISPATCHER_KEY
from rehearsal.simulator.analyses.search.restrictions import Restriction
from rehearsal.simulator.analyses.search.search_data import SearchData, get_shown_layout
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.table import build_row
from rehearsal.simulator.planning.libraries.layout_support_check import UNSUPPORTED
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.text.overrides import format_set_options

_FIGURES = (
    DEVICES,
    metric_column("step_time_s"),
    DURATION,
    DURATION_BUDGET,
    COST,
    COST_BUDGET,
    ENERGY,
)


def describe_gain(search: SearchData, restriction: Restriction, goal: Goal) -> str:
    """Say which option lifts a restriction that has a better layout, and what that gains."""
    winner = get_shown_layout(search)
    better = restriction.better
    gain = restriction.gain
    assert winner and better and gain  # noqa: PT018 - narrows types
    old = winner.settings
    changed = [key for key in restriction.kept if better.settings.get(key) != old.get(key)]
    actions = ["`--any-library`"] if restriction.library else []
    if restriction.kept:
        options = (f"--keep {shortest_name(key)}" for key in changed or restriction.kept)
        actions.append(f"dropping `{' '.join(options)}`")
    if restriction.dispatcher:
        actions.append(f"`--set {shortest_name(DISPATCHER_KEY)}={restriction.dispatcher}`")
    if restriction.kernels:
        values = {shortest_name(key): better.settings[key] for key in restriction.kernels}
        actions.append(f"`{format_set_options(values)}`")
    saving = 100 - 100 / (1 + gain)
    text = f"{' and '.join(actions)} would cut the {goal.name} by {saving:.0f} %"
    # The gain is that of a simulated layout from a quick search, which a full one may beat. With
    # other kernels it may also gain slightly less, if it drops a saver that is worth under 2 %.
    if not restriction.kernels:
        text += " or more"
    if not restriction.kept and (problems := _list_launch_problems(restriction)):
        features = ", and ".join(problem.partition(UNSUPPORTED)[2] for problem in problems)
        text += f": {search.request.launcher} lacks {features}"
    return text


def _list_launch_problems(restriction: Restriction) -> list[str]:
    """Return why the library cannot launch the better layout."""
    plan = restriction.better.plan if restriction.better and restriction.library else None
    return (
        list(dict.fromkeys(issue.problem for issue in check_library_support(plan))) if plan else []
    )


def build_restriction_json(restriction: Restriction, search: SearchData) -> dict[str, Any]:
    """Return a restriction and the layout that it excludes, in SI base units."""
    better = restriction.better
    settings = search.list_overrides(better) if better else {}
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
            "launch_problems": _list_launch_problems(restriction),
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
