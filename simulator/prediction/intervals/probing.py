"""How far a step time moves when a software or site parameter does."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import exp, log

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.tokens import num_experts
from rehearsal.simulator.prediction.results.reading import reading_wait
from rehearsal.simulator.prediction.step.job import plan_profile, staged
from rehearsal.simulator.prediction.step.steady import analytical_step_time
from rehearsal.simulator.pricing.layers import SCALED, scaled
from rehearsal.simulator.pricing.link_fits import REMOTE
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.layers import Values, default_values, parameters
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio, Seconds

Timer = Callable[[Plan, Profile], Seconds]

_OWN_PARAMETER = {"nvlink": "site.nvlink", "tcp": "site.tcp"} | dict.fromkeys(
    REMOTE, "site.network"
)
_OTHER_LINKS = "site.fabric"
LINKS = frozenset({*_OWN_PARAMETER.values(), _OTHER_LINKS})
"""Parameters that scale the time per byte of one kind of link."""


def profile_at(plan: Plan, values: Values) -> Profile:
    """Profile of a plan as if its profile file stated `values`."""
    profile = plan_profile(plan, plan.build_cluster(), values)
    return profile if profile.is_layered else scaled(profile, values)


def time_at(plan: Plan, profile: Profile) -> Seconds:
    """Step time by the analytical engine [s]."""
    time = analytical_step_time(staged(plan, profile))
    return time + reading_wait(plan, time)


def effects(plan: Plan, values: Values, timer: Timer = time_at) -> tuple[Seconds, dict[str, Ratio]]:
    """Step time, and the change of its logarithm at a site that is one sigma slower.

    A whole standard deviation, unlike a derivative, also finds a host or a network that
    is hidden at `values` but only just.
    """
    profile = profile_at(plan, values)
    time, found = timer(plan, profile), {}
    at = {**default_values(), **profile.parameters}
    for name in _candidates(plan, profile):
        moved = at | {name: at[name] * exp(parameters()[name].between)}
        other = profile_at(plan, moved)
        if _constants(other) != _constants(profile):
            found[name] = log(timer(plan, other) / time)
    return time, {name: effect for name, effect in found.items() if effect}


def link_parameters(cluster: Cluster) -> set[str]:
    """Parameters of the links that a cluster uses."""
    links = [cluster.fabric] * (cluster.devices_per_node > 1)
    links += [cluster.network] * (cluster.num_nodes > 1)
    return {_OWN_PARAMETER.get(link.kind, _OTHER_LINKS) for link in links}


def _candidates(plan: Plan, profile: Profile) -> list[str]:
    """Parameters that differ between sites and may matter to a plan."""
    has = {
        "": True,
        "gpus": plan.world_size > 1,
        "nodes": plan.cluster.nodes > 1,
        "experts": num_experts(plan.build_model()) > 0,
    }
    unused = LINKS - link_parameters(plan.build_cluster())
    return [
        name
        for name, each in parameters().items()
        if each.between and has[each.needs] and name not in unused
        if profile.is_layered or name in SCALED
    ]


def _constants(profile: Profile) -> Profile:
    return replace(profile, parameters={})
