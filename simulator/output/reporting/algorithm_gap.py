"""Propose custom collective algorithms where they are faster than the library's."""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.algorithms.collectives.algorithm_choice import FASTEST_ALGORITHM
from rehearsal.simulator.findings import Effect, Finding
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.network.unseen_links import is_large_gap
from rehearsal.simulator.timing.nccl.topology import name_collective_library
from rehearsal.units import Seconds


def propose_custom_algorithms(
    plan: Any, library_time: Seconds | None, fastest_time: Seconds | None
) -> list[Finding]:
    """Return the option of custom algorithms, unless a time is unknown or the gain is small.

    Args:
        plan: A training plan, or that of a collective.
    """
    if not (library_time and fastest_time and is_large_gap(fastest_time / library_time)):
        return []
    library = name_collective_library(plan.build_cluster())
    text = f"custom algorithms written with send/recv beat {library}'s on these links"
    key = "collective.algorithm" if hasattr(plan, "collective") else ALGORITHM_KEY
    effect = Effect(
        step_time_s=fastest_time, time_ratio=fastest_time / library_time, changes_winner=True
    )
    overrides = {key: FASTEST_ALGORITHM}
    return [Finding("option", text, key=key, overrides=overrides, effect=effect, plan=plan)]
