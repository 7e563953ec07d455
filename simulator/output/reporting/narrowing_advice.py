"""Name the cheapest measurement that would narrow an interval or settle a verdict."""

from __future__ import annotations

from importlib import import_module

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_runs
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_peak_verdict,
    get_resolved_plan,
)

ONE_RANK_ADVICE = "measure one rank on one GPU: simulate export PLAN --one-rank"
_MOCK_ADVICE = "run it in the real library, without a GPU: simulate validate PLAN --library"


def suggest_memory_check(result: Prediction) -> str:
    """Return how to settle a close memory verdict; empty if there is none, or no way."""
    if get_peak_verdict(result) != "close":
        return ""
    # Only the export knows what it can run. It is a higher layer, so it is loaded by name.
    support = import_module("rehearsal.simulator.interop.exporting.mock_support")
    return _MOCK_ADVICE if support.is_accepted_by_mock(get_resolved_plan(result)) else ""


def suggest_measurement(plan: ResolvedPlan) -> str:
    """Return the next step from no GPU over one GPU to two nodes; empty if none is left."""
    if not can_measure_one_rank(plan):
        return ""
    calibration = get_calibration_runs(plan.profile, plan.built_cluster.device)
    if calibration is None:
        return ONE_RANK_ADVICE + " --module FILE.py:FUNCTION" * plan.built_model.is_captured
    if plan.world_size == 1 or not all(run.is_one_rank for run in calibration.runs):
        return ""
    where = "two nodes" if plan.cluster.nodes > 1 else "one node"
    has_links = any(name.startswith("links.") for name in plan.profile.stated)
    links_advice = "" if has_links else ", or at least its links with nccl-tests"
    return f"measure the job on {where}{links_advice}: simulate calibrate --help"


def can_measure_one_rank(plan: ResolvedPlan) -> bool:
    """Return whether a plan is a synchronous GPU job whose compute time is predicted."""
    model = plan.built_model
    return (
        (model.is_captured or model.shape is not None)
        and plan.synchronization.scheme == "all-reduce"
        and plan.training.objective == "supervised"
        and not (plan.is_run or plan.device_step or plan.stage_times)
        and plan.built_cluster.device.is_cuda
    )
