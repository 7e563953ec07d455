"""Name the cheapest measurement that would narrow an interval or settle a verdict."""

from __future__ import annotations

from rehearsal.simulator.planning.libraries.registry import LIBRARIES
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
    is_close = get_peak_verdict(result) == "close"
    return _MOCK_ADVICE * (is_close and can_check_on_mock(get_resolved_plan(result)))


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


def can_check_on_mock(plan: ResolvedPlan) -> bool:
    """Return whether `validate --library` takes a plan to the mock GPU, if that is installed."""
    library, shape = LIBRARIES.get(plan.training.library or ""), plan.built_model.shape
    # With a `trainer_library`, the exported script has other kernels than the plan.
    if library is None or library.trainer_library or shape is None:
        return False
    # torchtitan permutes the tokens of experts in a Triton kernel, whose values the mock lacks.
    is_dense_torchtitan = "torchtitan" in library.export_formats and not shape.experts
    return (
        ("transformers" in library.export_formats or is_dense_torchtitan)
        and not plan.traits.compiles_blocks
        and plan.parallelism.pipeline == 1
        and plan.model.kernels not in {"compiled", "unsloth"}
        and plan.training.objective in {"supervised", "dpo"}
        and not (plan.is_run or plan.built_model.vision)
        and plan.built_cluster.device.is_cuda
    )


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
