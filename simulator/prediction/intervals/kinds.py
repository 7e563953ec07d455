"""The kinds of prediction by which reports and scores state their errors."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    get_calibration_record,
    is_run_of,
    list_measurements,
)
from rehearsal.simulator.prediction.intervals.workload_categories import (
    REGIMES,
    Regime,
    classify_workload,
    has_measured_compute_time,
    is_pre_2016,
)
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Count

IntervalKind = Literal[
    Regime,
    "measured-step",
    "other-model",
    "early-device",
    "workers",
    "rollout",
    "collective",
    "collective-nodes",
    "profile",
    "calibrated",
]

WORDS: Mapping[IntervalKind, str] = {
    **{regime: words for regime, words in REGIMES.items()},  # noqa: C416 - wider keys
    "measured-step": "training steps whose single-GPU time is given",
    "other-model": "other models than transformers",
    "early-device": "training steps on pre-2016 GPUs",
    "workers": "asynchronous or heterogeneous training",
    "rollout": "steps of RL",
    "collective": "intra-node collectives",
    "collective-nodes": "inter-node collectives",
    "profile": "training steps whose profile states its own error range",
    "calibrated": "training steps whose profile was calibrated on measured runs",
}
"""A description of each kind for reports."""


def classify_prediction(plan: ResolvedPlan, job: ScheduledPlan) -> IntervalKind:
    """Return the kind of a step; `job` is one worker's in an asynchronous run."""
    device = job.cluster.device
    is_calibrated = get_calibration_record(job.profile, device) is not None
    if plan.simulates_workers:  # a synchronous run says little about them
        is_calibrated = any(is_run_of(plan, run) for run in list_measurements(plan))
    conditions: Mapping[IntervalKind, object] = {
        "rollout": plan.source.rollout,
        "calibrated": is_calibrated,
        "profile": job.profile.error,
        "workers": plan.simulates_workers,
        "measured-step": has_measured_compute_time(plan),
    }
    for kind, applies in conditions.items():
        if applies:
            return kind
    if job.profile.is_layered or job.model.is_captured:
        return classify_workload(job)
    return "early-device" if is_pre_2016(device) else "other-model"


def collective_kind(num_nodes: Count) -> IntervalKind:
    """Return the kind of a collective: intra-node or inter-node."""
    return "collective" if num_nodes == 1 else "collective-nodes"
