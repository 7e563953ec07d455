"""Classify predictions into kinds that have similar errors.

Each kind's interval is as wide as the errors on published measurements of that kind. The kind
depends mainly on whether kernel times come from a measured single-device step or from a calibration
profile fitted to similar models. Transformers with a layered profile (hardware rates, then fitted
software and site slowdowns) are classified by their workload instead; see `workload_categories`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from rehearsal.models.model import Model
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.workload_categories import (
    REGIMES,
    Regime,
    classify_workload,
    has_workload_category,
)
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster
from rehearsal.units import Count

IntervalKind = Literal[
    Regime,
    "measured-step",
    "measured-device",
    "other-hardware",
    "early-device",
    "collective",
    "collective-nodes",
    "assumed",
    "profile",
    "calibrated",
    "rollout",
    "post-training",
]

WORDS: Mapping[IntervalKind, str] = {
    **{regime: words for regime, words in REGIMES.items()},  # noqa: C416 - wider keys
    "measured-step": "training steps whose single-GPU time is given",
    "measured-device": "other models on calibrated hardware",
    "other-hardware": "other models with uncalibrated kernels or links",
    "early-device": "training steps on pre-2016 GPUs",
    "collective": "intra-node collectives",
    "collective-nodes": "inter-node collectives",
    "assumed": "asynchronous or heterogeneous training",
    "profile": "training steps whose profile states its own error range",
    "calibrated": "training steps whose profile was calibrated on measured runs",
}
"""A description of each kind for reports. `rollout` and `post-training` have their own text."""

ProfilesByFamily = Mapping[str, frozenset[str]]
"""Names of the calibration profiles that were fitted to step times, by `kernel_family`."""

_PRE_2016_ARCHITECTURES = frozenset({"fermi", "kepler", "maxwell"})
"""GPU generations whose convolution libraries were still immature."""


def kernel_family(model: Model) -> str:
    """Return `transformer` for a model with attention, and otherwise the model's family."""
    return model.family if model.attention == "none" else "transformer"


def classify_prediction(
    plan: ResolvedPlan, job: ScheduledPlan, fitted_profiles: ProfilesByFamily
) -> IntervalKind:
    """Return the kind of interval that a step prediction gets.

    Args:
        plan: The whole plan, not one worker's, in an asynchronous run.
        job: The simulated job, which is one worker's in an asynchronous run.
    """
    model = job.model
    cluster = job.cluster
    profile = job.profile
    if has_workload_category(plan, profile):
        return classify_workload(job)
    if profile.is_layered:
        return "assumed"
    if not has_measured_compute_time(plan):
        if model.is_captured:
            return "captured"
        if cluster.device.architecture in _PRE_2016_ARCHITECTURES:
            return "early-device"
        kernels_are_fitted = has_fitted_kernels(model, profile, fitted_profiles)
        if not kernels_are_fitted or not has_measured_links(cluster, profile):
            return "other-hardware"
    if plan.simulates_workers:
        return "assumed"
    return "measured-step" if has_measured_compute_time(plan) else "measured-device"


def has_measured_compute_time(plan: ResolvedPlan) -> bool:
    """Return whether the plan gives a measured device step or measured stage times."""
    return plan.device_step is not None or plan.stage_times is not None


def collective_kind(num_nodes: Count) -> IntervalKind:
    """Return the kind of interval that a collective gets: intra-node or inter-node.

    Inter-node networks vary more than intra-node fabrics.
    """
    return "collective" if num_nodes == 1 else "collective-nodes"


def has_fitted_kernels(model: Model, profile: Profile, fitted_profiles: ProfilesByFamily) -> bool:
    """Return whether a calibration profile or its base was fitted to similar models' steps."""
    names = fitted_profiles.get(kernel_family(model), frozenset())
    return not names.isdisjoint((profile.name, *profile.bases))


def has_measured_links(cluster: Cluster, profile: Profile) -> bool:
    """Return whether the calibration profile has measurements for the cluster's links.

    RDMA networks need none: all libraries reach a similar fraction of their data-sheet rate.
    """
    fabric = cluster.fabric
    network = cluster.network
    return (cluster.gpus_per_node == 1 or fabric.name in profile.links) and (
        cluster.num_nodes == 1 or network.name in profile.links or network.kind in RDMA_KINDS
    )
