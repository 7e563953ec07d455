"""Kinds of predictions that err alike, and which kind a plan's is.

Each is as wide as the errors of published rows of its kind, which
`rehearsal.calibration.scoring.intervals` measures. What is known of the kernels counts
most: a measured step of one device, or steps of such networks that the profile's
constants were fitted on. Transformers that the software and site layers price have the
kinds of `regimes`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from rehearsal.models.model import Model
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.regimes import REGIMES, Regime
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Count

Kind = Literal[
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
]

WORDS: Mapping[Kind, str] = {
    **{regime: words for regime, words in REGIMES.items()},  # noqa: C416 - wider keys
    "measured-step": "training steps whose single-GPU time is given",
    "measured-device": "other models on calibrated hardware",
    "other-hardware": "other models with uncalibrated kernels or links",
    "early-device": "training steps on pre-2016 GPUs",
    "collective": "intra-node collectives",
    "collective-nodes": "inter-node collectives",
    "assumed": "asynchronous or heterogeneous training, or topology graphs",
    "profile": "training steps whose profile states its own error range",
    "calibrated": "training steps whose profile was calibrated on measured runs",
}
"""Description of each kind."""

_REMOTE = frozenset({"infiniband", "rdma"})
"""Kinds of links on which libraries take alike beside the data sheet."""

_EARLY = frozenset({"fermi", "kepler", "maxwell"})
"""Architectures of the years in which libraries learnt to convolve."""


def network_of(model: Model) -> str:
    """Which networks have the same kernels: all transformers, or those of a family."""
    return model.family if model.attention == "none" else "transformer"


def kind_of(
    plan: Plan,
    model: Model,
    cluster: Cluster,
    profile: Profile,
    fitted: Mapping[str, frozenset[str]],
) -> Kind:
    """Kind of a prediction of one step that has no regime.

    Args:
        plan: of everything, where workers are apart.
        model, cluster, profile: what it was priced with.
        fitted: names of profiles with constants from steps, by kind of network.
    """
    if profile.is_layered:
        return "assumed"
    if not is_paced(plan):
        if cluster.device.architecture in _EARLY:
            return "early-device"
        has_kernels = has_fitted_kernels(model, profile, fitted)
        if not has_kernels or not has_measured_links(cluster, profile):
            return "other-hardware"
    if plan.is_run or plan.cluster.has_graph:
        return "assumed"
    return "measured-step" if is_paced(plan) else "measured-device"


def is_paced(plan: Plan) -> bool:
    """Whether a plan says how long its kernels take."""
    return plan.device_step is not None or plan.stage_times is not None


def collective_kind(num_nodes: Count) -> Kind:
    """Kind of a collective alone; networks differ more than what joins devices."""
    return "collective" if num_nodes == 1 else "collective-nodes"


def has_fitted_kernels(
    model: Model, profile: Profile, fitted: Mapping[str, frozenset[str]]
) -> bool:
    """Whether the profile or a parent was fitted to training steps of such models."""
    names = fitted.get(network_of(model), frozenset())
    return not names.isdisjoint((profile.name, *profile.bases))


def has_measured_links(cluster: Cluster, profile: Profile) -> bool:
    """Whether the profile has measurements for the cluster's links."""
    inside, between = cluster.fabric, cluster.network
    return (cluster.devices_per_node == 1 or inside.name in profile.links) and (
        cluster.num_nodes == 1 or between.name in profile.links or between.kind in _REMOTE
    )
