"""Estimate how much the simulated step time of a run depends on the order of its events.

Workers that share a server can be chaotic: a negligible change in their speed reorders the messages
and moves the mean step time by several percent.
"""

from __future__ import annotations

from dataclasses import replace
from math import isclose
from statistics import stdev

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.runs.run_prediction import build_run_context
from rehearsal.simulator.prediction.runs.schemes.scheme_registry import SCHEMES
from rehearsal.topologies.units import Ratio, Seconds

_NUM_REPLICATES = 5
_PERTURBATION: Ratio = 1e-7
_STABLE_TOLERANCE: Ratio = 1e-6


def estimate_standard_error(plan: ResolvedPlan, engine: Engine = "event") -> Seconds:
    """Return the standard deviation of a run's step time over seeds and tiny changes in speed."""
    context = build_run_context(plan, engine=engine, seed=0)
    step_times: list[Seconds] = []
    for index in range(_NUM_REPLICATES):
        perturbed = {
            step: replace(step, step_time_s=step.step_time_s * (1 + index * _PERTURBATION))
            for step in dict.fromkeys(context.worker_steps)
        }
        worker_steps = tuple(perturbed[step] for step in context.worker_steps)
        replicate = replace(context, seed=index, worker_steps=worker_steps)
        worker_rates = SCHEMES[plan.synchronization.scheme](replicate).simulate().worker_rates
        useful_rate = sum(rates.steps_per_s - rates.lost_steps_per_s for rates in worker_rates)
        step_times.append(context.steps_per_batch / useful_rate)
        if index == 1 and isclose(step_times[0], step_times[1], rel_tol=_STABLE_TOLERANCE):
            break  # the run is neither random nor chaotic
    return stdev(step_times)
