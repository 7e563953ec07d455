"""Name the cheapest measurement that would narrow an interval or settle a verdict."""

from __future__ import annotations

from collections.abc import Iterable
from importlib import import_module

from rehearsal.simulator.memory.breakdown import LOADING
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_peak_verdict,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

ONE_RANK_ADVICE = "measure one rank on one GPU: simulate export PLAN --one-rank"
_MOCK_ADVICE = "run it in the real library, without a GPU: simulate validate PLAN --library"


def suggest_memory_check(result: Prediction) -> str:
    """Return how to settle a close memory verdict; empty if there is none, or no way."""
    if get_peak_verdict(result) != "close" or result.memory_when == LOADING:
        return ""
    # Only the export knows what it can run. It is a higher layer, so it is loaded by name.
    support = import_module("rehearsal.simulator.interop.exporting.mock_support")
    return _MOCK_ADVICE if support.is_accepted_by_mock(get_resolved_plan(result)) else ""


def list_network_advice(points: Iterable[SweepPoint]) -> list[str]:
    """Return a table's note on what to measure."""
    return []


def suggest_measurement(result: Prediction) -> str:
    """Return the advice on how to narrow the step time's interval; empty if there is none."""
    for effect in get_uncertainty(result).rank(result.step_time_s):
        if effect.command:
            return f"to narrow the interval, measure {effect.measure}: {effect.command}"
    return ""


def can_measure_one_rank(plan: ResolvedPlan) -> bool:
    """Return whether a plan is a synchronous GPU job whose compute time is predicted."""
    model = plan.built_model
    return (
        (model.is_captured or model.shape is not None)
        and plan.synchronization.scheme == "all-reduce"
        and plan.training.objective == "supervised"
        and not (plan.simulates_workers or plan.device_step or plan.stage_times)
        and plan.built_cluster.device.is_cuda
    )
