"""A plan's step time as a function of the software and site parameters."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.tokens import num_experts
from rehearsal.simulator.prediction.results.reading import reading_wait
from rehearsal.simulator.prediction.step.job import plan_profile, staged
from rehearsal.simulator.prediction.step.steady import analytical_step_time
from rehearsal.topologies.layers import Parameter, Values, parameters
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio, Seconds

_STEP: Ratio = 0.01  # small, so that a difference rarely spans a kink


class Linear(NamedTuple):
    """The tangent of a step time at some values of the parameters.

    Fields:
        time: at those values [s].
        values: of all parameters.
        shares: d log(time) / d log(value), for parameters that matter [1].
    """

    time: Seconds
    values: Values
    shares: Values

    def at(self, values: Values) -> Seconds:
        """Time at other values; exact until the critical path changes [s]."""
        changes = (
            share * (values.get(name, self.values[name]) / self.values[name] - 1)
            for name, share in self.shares.items()
        )
        return self.time * (1 + sum(changes))


def step_time(plan: Plan, values: Values | None = None) -> Seconds:
    """Step time by the analytical engine, with `values` in place of the plan's own."""
    profile = plan_profile(plan, plan.build_cluster(), values)
    time = analytical_step_time(staged(plan, profile))
    return time + reading_wait(plan, time)


def linearised(plan: Plan, values: Values | None = None, names: list[str] | None = None) -> Linear:
    """The tangent by finite differences; the plan is lowered once and repriced.

    Args:
        plan: without shares if the layers do not price it.
        values: in place of the plan's own.
        names: parameters to vary; all if left out.
    """
    cluster = plan.build_cluster()
    profile = plan_profile(plan, cluster, values)
    time = step_time(plan, values)
    at, shares = profile.parameters, {}
    for name in (names or parameters()) if profile.is_layered else ():
        if not at[name] or not _may_matter(parameters()[name], plan):
            continue
        moved = {**at, name: at[name] * (1 + _STEP)}
        if _differs(plan_profile(plan, cluster, moved), profile):
            shares[name] = (step_time(plan, moved) / time - 1) / _STEP
    return Linear(time, at, {name: share for name, share in shares.items() if share})


def _differs(one: Profile, other: Profile) -> bool:
    return replace(one, parameters=other.parameters) != other


def _may_matter(parameter: Parameter, plan: Plan) -> bool:
    match parameter.needs:
        case "gpus":
            return plan.world_size > 1
        case "nodes":
            return plan.cluster.nodes > 1
        case "experts":
            return num_experts(plan.build_model()) > 0
    return True
