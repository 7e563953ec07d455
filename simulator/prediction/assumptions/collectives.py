"""The assumptions of a collective benchmark, which are those about its links."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions.alternatives import iter_link_alternatives
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.units import Seconds


def add_collective_effects(
    plan: CollectivePlan, time: Seconds, assumptions: Iterable[Assumption]
) -> list[Assumption]:
    """Return assumptions with the effects of their alternatives on a collective's `time`."""
    return [_with_effect(plan, time, each) if time else each for each in assumptions]


def _with_effect(plan: CollectivePlan, time: Seconds, assumption: Assumption) -> Assumption:
    for changes in iter_link_alternatives(plan.cluster, assumption):
        overrides = Variant(changes, is_correction=True).overrides(plan)
        try:
            other_time = predict_collective(plan.replace(overrides)).time_s
        except RehearsalError:
            continue
        return replace(
            assumption, alternative=overrides, step_time_s=other_time, time_ratio=other_time / time
        )
    return assumption
