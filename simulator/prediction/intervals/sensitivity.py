"""The step time as a function of the fitted software and cluster slowdowns.

The joint fit varies parameters through this module. Intervals and calibration ask it which
parameter a link has.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.context_expert_parallelism import num_experts
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.results.data_loading import data_loader_wait
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.step.steady_state import analytical_step_time
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.slowdowns import (
    ParameterValues,
    default_parameter_values,
    slowdown_parameters,
)
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster, Link
from rehearsal.units import Ratio, Seconds

_PARAMETER_BY_LINK_KIND = {"nvlink": "site.nvlink", "tcp": "site.tcp"} | dict.fromkeys(
    RDMA_KINDS, "site.network"
)
_DEFAULT_LINK_PARAMETER = "site.fabric"
LINK_PARAMETERS = frozenset({*_PARAMETER_BY_LINK_KIND.values(), _DEFAULT_LINK_PARAMETER})
"""Parameters that scale the time per byte of one kind of link."""


def profile_with_parameters(plan: ResolvedPlan, values: ParameterValues) -> Profile:
    """Return a plan's calibration profile with the given software and site parameters."""
    return build_plan_profile(plan, values, scales_fixed=True)


def step_time_with_profile(plan: ResolvedPlan, profile: Profile) -> Seconds:
    """Return the analytical step time, including any wait for the data loader."""
    step_time = analytical_step_time(partition_plan(plan.with_profile(profile)))
    return step_time + data_loader_wait(plan, step_time)


def step_time_at(plan: ResolvedPlan, values: ParameterValues) -> Seconds:
    """Return the analytical step time with the given software and site parameters."""
    return step_time_with_profile(plan, profile_with_parameters(plan, values))


def vary_parameters(
    plan: ResolvedPlan, profile: Profile, factors: Mapping[str, Ratio]
) -> tuple[Seconds, dict[str, Ratio]]:
    """Return the step time, and the factor by which scaling each parameter alone changes it.

    Parameters without an effect are omitted.

    Args:
        profile: The plan's profile at the values to start from.
        factors: By parameter name.
    """
    step_time = step_time_with_profile(plan, profile)
    ratios = {}
    values = {**default_parameter_values(), **profile.parameters}
    for name, factor in factors.items():
        varied = profile_with_parameters(plan, values | {name: values[name] * factor})
        # Skip the costly prediction if the parameter changes no constant of the profile.
        if replace(varied, parameters=profile.parameters) != profile:
            ratios[name] = step_time_with_profile(plan, varied) / step_time
    return step_time, {name: ratio for name, ratio in ratios.items() if ratio != 1}


def link_parameters(cluster: Cluster) -> set[str]:
    """Return the names of the site slowdown parameters for the links that a cluster uses."""
    names = set()
    if cluster.gpus_per_node > 1:
        names.add(get_link_parameter(cluster.fabric))
    if cluster.num_nodes > 1:
        names.add(get_link_parameter(cluster.network))
    return names


def get_link_parameter(link: Link) -> str:
    """Return the name of the parameter that scales a link's time per byte."""
    return _PARAMETER_BY_LINK_KIND.get(link.kind, _DEFAULT_LINK_PARAMETER)


def applicable_parameters(plan: ResolvedPlan) -> list[str]:
    """Return the parameters whose precondition, such as several nodes, a plan meets."""
    is_applicable = {
        "": True,
        "gpus": plan.world_size > 1,
        "nodes": plan.cluster.nodes > 1,
        "sites": count_sites(plan.cluster) > 1,
        "experts": num_experts(plan.built_model) > 0,
        "rollout": plan.source.rollout is not None,
    }
    return [name for name, entry in slowdown_parameters().items() if is_applicable[entry.needs]]
