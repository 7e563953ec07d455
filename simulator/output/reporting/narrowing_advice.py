"""Name the cheapest measurement that would narrow an interval or settle a verdict."""

from __future__ import annotations

from collections.abc import Iterable
from importlib import import_module

from rehearsal.simulator.memory.breakdown import LOADING
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_record
from rehearsal.simulator.prediction.intervals.offload_range import offloads_to_unmeasured_host
from rehearsal.simulator.prediction.intervals.unmeasured_network import (
    MIN_WAITING_SHARE,
    has_bounded_network,
    has_unmeasured_network,
    waits_for_unmeasured_network,
)
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_peak_verdict,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

ONE_RANK_ADVICE = "measure one rank on one GPU: simulate export PLAN --one-rank"
_LAUNCHERS = ", under torchrun or srun"
_NETWORK_ADVICE = f"measure two nodes: simulate calibrate --links{_LAUNCHERS}"
_EXPOSING_ADVICE = "calibrate on two nodes with one micro-batch per step, which exposes the network"
_SITES_ADVICE = "measure two nodes, one at each site: simulate calibrate --from-run"
_HOST_ADVICE = "measure the job on one full node: simulate calibrate --from-run"
_MOCK_ADVICE = "run it in the real library, without a GPU: simulate validate PLAN --library"


def suggest_memory_check(result: Prediction) -> str:
    """Return how to settle a close memory verdict; empty if there is none, or no way."""
    if get_peak_verdict(result) != "close" or result.memory_when == LOADING:
        return ""
    # Only the export knows what it can run. It is a higher layer, so it is loaded by name.
    support = import_module("rehearsal.simulator.interop.exporting.mock_support")
    return _MOCK_ADVICE if support.is_accepted_by_mock(get_resolved_plan(result)) else ""


def _suggest_two_nodes(plan: ResolvedPlan, breakdown: Breakdown) -> str:
    if not waits_for_unmeasured_network(plan, breakdown):
        return ""
    if count_sites(plan.cluster) > 1:
        return _SITES_ADVICE
    return _EXPOSING_ADVICE if has_bounded_network(plan) else _NETWORK_ADVICE


def list_network_advice(points: Iterable[SweepPoint]) -> list[str]:
    """Return a table's note, if the point that waits longest does so for an unmeasured network."""
    steps = [(p.plan, p.measures) for p in points if p.plan and p.measures and p.is_feasible]
    steps = [(plan, metrics) for plan, metrics in steps if plan.cluster.nodes > 1]
    if not steps:
        return []
    plan, metrics = max(steps, key=lambda step: step[1].share("exposed_communication_s"))
    advice = _suggest_two_nodes(freeze_plan(plan), metrics.breakdown)  # it has its choices
    return [f"The network matters, so {advice.removesuffix(_LAUNCHERS)}."] if advice else []


def suggest_measurement(plan: ResolvedPlan, breakdown: Breakdown) -> str:
    """Return the advice on how to narrow the step time's interval; empty if there is none."""
    advice = _select_measurement(plan, breakdown)
    return f"to narrow the interval, {advice}" if advice else ""


def _select_measurement(plan: ResolvedPlan, breakdown: Breakdown) -> str:
    """Return the measurement that helps most: of the network, one GPU or the job; or nothing."""
    if advice := _suggest_two_nodes(plan, breakdown):
        return advice
    offload_time = breakdown.cpu_optimizer_s + breakdown.host_copies_s
    if offload_time >= MIN_WAITING_SHARE * breakdown.total and offloads_to_unmeasured_host(plan):
        return _HOST_ADVICE  # one rank would have the host to itself
    if not can_measure_one_rank(plan):
        return ""
    calibration = get_calibration_record(plan.profile, plan.built_cluster.device)
    if calibration is None:
        if plan.built_model.is_captured:
            return f"{ONE_RANK_ADVICE} --module FILE.py:FUNCTION"
        return ONE_RANK_ADVICE
    has_whole_run = not all(measurement.is_one_rank for measurement in calibration.runs)
    # A bound on the network is enough for a step that does not wait for it.
    is_network_known = has_bounded_network(plan) or not has_unmeasured_network(plan)
    if plan.world_size == 1 or (has_whole_run and is_network_known):
        return ""
    where = "two nodes" if plan.cluster.nodes > 1 else "one node"
    has_links = any(name.startswith("links.") for name in plan.profile.stated)
    links_advice = "" if has_links else ", or at least its links"
    return f"measure the job on {where}{links_advice}: simulate calibrate --help"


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
