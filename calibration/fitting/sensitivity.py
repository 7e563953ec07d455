"""A plan's step time as a function of the software and site parameters."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.context_and_expert import num_experts
from rehearsal.simulator.prediction.results.data_loading import data_loader_wait
from rehearsal.simulator.prediction.step.job import partition_plan, resolve_plan_profile
from rehearsal.simulator.prediction.step.steady_state import analytical_step_time
from rehearsal.topologies.layers import LayerParameter, ParameterValues, layer_parameters
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio, Seconds

_DIFF_STEP: Ratio = 0.01  # small, so that a difference rarely spans a kink


class Tangent(NamedTuple):
    """The linearization of a step time at one point in parameter space.

    Fields:
        time: The step time at `values` [s].
        elasticities: The nonzero d log(time) / d log(value), by parameter.
    """

    time: Seconds
    values: ParameterValues
    elasticities: ParameterValues

    def evaluate(self, values: ParameterValues) -> Seconds:
        """Return the time at `values`, exact until the critical path changes [s]."""
        changes = (
            elasticity * (values.get(name, self.values[name]) / self.values[name] - 1)
            for name, elasticity in self.elasticities.items()
        )
        return self.time * (1 + sum(changes))


def step_time(plan: Plan, values: ParameterValues | None = None) -> Seconds:
    """Return the analytical step time with `values` overriding the parameters."""
    profile = resolve_plan_profile(plan, plan.build_cluster(), values)
    time = analytical_step_time(partition_plan(plan, profile))
    return time + data_loader_wait(plan, time)


def linearize(
    plan: Plan, values: ParameterValues | None = None, names: list[str] | None = None
) -> Tangent:
    """Compute the tangent of the step time by finite differences.

    Args:
        plan: If its profile is not layered, the tangent is flat.
        values: Overrides of the plan's parameters.
        names: The parameters to vary. Defaults to all.
    """
    cluster = plan.build_cluster()
    profile = resolve_plan_profile(plan, cluster, values)
    time = step_time(plan, values)
    point, elasticities = profile.parameters, {}
    for name in (names or layer_parameters()) if profile.is_layered else ():
        if not point[name] or not _can_affect(layer_parameters()[name], plan):
            continue
        perturbed = {**point, name: point[name] * (1 + _DIFF_STEP)}
        if _constants_differ(resolve_plan_profile(plan, cluster, perturbed), profile):
            elasticities[name] = (step_time(plan, perturbed) / time - 1) / _DIFF_STEP
    return Tangent(
        time, point, {name: elasticity for name, elasticity in elasticities.items() if elasticity}
    )


def _constants_differ(profile: Profile, other: Profile) -> bool:
    return replace(profile, parameters=other.parameters) != other


def _can_affect(parameter: LayerParameter, plan: Plan) -> bool:
    match parameter.needs:
        case "gpus":
            return plan.world_size > 1
        case "nodes":
            return plan.cluster.nodes > 1
        case "experts":
            return num_experts(plan.build_model()) > 0
    return True
