"""Build the model, cluster and calibration profile of a plan, changing no setting."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.model import Model
from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.assumed_rates import with_assumed_rate
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.effective_link_rates import (
    nic_bandwidth,
)
from rehearsal.simulator.timing.measured_network_rates import follow_measurements
from rehearsal.simulator.timing.plan_profile import build_layered_profile, scale_profile
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Ratio

_LOOPBACK = "loopback"


def freeze_plan(
    plan: Plan, profile: Profile | None = None, *, model: Model | None = None
) -> ResolvedPlan:
    """Build a plan's model, cluster and calibration profile without choosing any defaults.

    Use it only if micro-batch size, ZeRO stage and recomputation are already decided, as for a
    search candidate. A user's plan needs `resolve_plan`. `tests/source/test_architecture.py`
    lists the modules that may call this.

    Args:
        profile: Replaces the plan's own profile.
        model: The plan's model, if the caller has already built it.
    """
    model = model or plan.build_model()
    cluster = plan.build_cluster()
    own_profile = profile
    if own_profile is None:
        own_profile = _adapt_to_cluster(
            build_layered_profile(plan, model, cluster.device), plan, cluster
        )
    return ResolvedPlan(plan, model, cluster, own_profile, explicit_profile=profile)


def build_user_profile(plan: Plan) -> Profile | None:
    """Return a plan's profile if it comes from a file, which may hold measurements."""
    if not is_toml_path(plan.cluster.profile or plan.cluster.device):
        return None
    return freeze_plan(plan).profile


def build_plan_profile(
    plan: ResolvedPlan,
    overrides: ParameterValues,
    *,
    scales_fixed: bool = False,
) -> Profile:
    """Return a plan's calibration profile with some software or site parameters overridden.

    Args:
        scales_fixed: Whether they also scale a profile without layers.
    """
    cluster = plan.built_cluster
    profile = build_layered_profile(plan.source, plan.built_model, cluster.device, overrides)
    if scales_fixed and not profile.is_layered:
        profile = scale_profile(profile, overrides)
    return _adapt_to_cluster(profile, plan.source, cluster)


def _adapt_to_cluster(profile: Profile, plan: Plan, cluster: Cluster) -> Profile:
    profile = with_assumed_rate(follow_measurements(profile, plan.cluster), plan.cluster)
    # Collectives that run on the host use no SMs, so they do not slow kernels.
    if cluster.reduces_on_host:
        return replace(profile, overlap_slowdown=0.0)
    if cluster.device.is_cpu and cluster.num_nodes > 1 and _LOOPBACK in profile.links:
        return replace(profile, overlap_slowdown=_network_overlap_slowdown(cluster, profile))
    return profile


def _network_overlap_slowdown(cluster: Cluster, profile: Profile) -> Ratio:
    """Return the overlap slowdown of CPU ranks on a network, from that measured on loopback.

    Gloo takes core time per byte, so a slower link costs kernels less per second.
    """
    loopback = catalogue.get_link(_LOOPBACK)
    loopback_rate = nic_bandwidth(loopback, profile)
    relative_rate = min(node_bandwidth(cluster, profile) / loopback_rate, 1.0)
    lost_share = relative_rate * profile.overlap_slowdown / (1 + profile.overlap_slowdown)
    return float(lost_share / (1 - lost_share))
