"""Estimate how far a simulation's step time is from that of a typical simulation.

Workers that share links or servers can be chaotic: a negligible change reorders their messages and
moves the mean step time by several percent. Without jitter, they can also keep the order in which
they started, such as taking perfect turns at a server. Real workers drift out of that lockstep, so
the replicates here start at random phases.
"""

from __future__ import annotations

from dataclasses import replace
from math import isclose
from statistics import fmean, stdev
from typing import NamedTuple

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.schemes.scheme_registry import SCHEMES
from rehearsal.simulator.prediction.workers.worker_simulation import WorkerSimulation
from rehearsal.simulator.prediction.workers.workers_prediction import (
    build_simulation_context,
    with_merged_domains,
)
from rehearsal.units import Ratio, Seconds

_MAX_REPLICATES = 4
_ENOUGH_PERIODS = 1000  # over all workers and replicates; batch means are then reliable
_SMALL_ERROR: Ratio = 0.05  # far below any range, so it need not be known precisely
_ENOUGH_PHASES = 16  # over all workers and replicates; fewer may fall into lockstep by chance
_STABLE_TOLERANCE: Ratio = 1e-6
_MIN_START_EFFECT: Ratio = 0.1
_MIN_Z_SCORE = 3


class Replicates(NamedTuple):
    """What further runs from random starts say about a predicted step time.

    Fields:
        standard_error_s: The largest of the noise within a replicate, the spread between
            replicates, and the distance of the step time from the replicates. It is 0 if they all
            give it again.
        random_start_step_time_s: The mean time of the replicates that differ by over 10 % because
            of their start, if any do.
    """

    standard_error_s: Seconds
    random_start_step_time_s: Seconds | None = None


def run_replicates(plan: ResolvedPlan, step_time: Seconds, engine: Engine = "event") -> Replicates:
    """Run a plan again from random starts, and compare it with its predicted `step_time`."""
    context = build_simulation_context(with_merged_domains(plan), engine=engine, seed=0)
    worker_step_time = step_time * context.num_workers / context.steps_per_batch
    step_times = [step_time]
    noise = []
    num_periods = 0
    is_exact = not context.has_noise
    error = 0.0
    for seed in range(1, _MAX_REPLICATES + 1):
        replicate = replace(context, seed=seed, random_start=worker_step_time)
        simulation, time = _simulate(replicate)
        step_times.append(time)
        noise.append(simulation.cycles.estimate_relative_error() * step_time)
        num_periods += simulation.num_periods
        is_exact &= isclose(step_times[-1], step_time, rel_tol=_STABLE_TOLERANCE)
        error = max(fmean(noise), stdev(step_times), abs(fmean(step_times[1:]) - step_time))
        if _has_random_routes(replicate):
            continue
        if is_exact or num_periods >= _ENOUGH_PERIODS:
            break
        if error <= _SMALL_ERROR * step_time and seed * context.num_workers >= _ENOUGH_PHASES:
            break
    if is_exact:
        return Replicates(0.0)
    min_gap = max(_MIN_START_EFFECT * step_time, _MIN_Z_SCORE * fmean(noise))
    drifted = [time for time in step_times if abs(time - step_time) > min_gap]
    if drifted and _has_random_routes(context):
        _, time = _simulate(replace(context, random_start=worker_step_time))  # on the same routes
        drifted = [time] if abs(time - step_time) > min_gap else []
    return Replicates(error, fmean(drifted) if drifted else None)


def _simulate(context: SimulationContext) -> tuple[WorkerSimulation, Seconds]:
    """Simulate the workers, and return the simulation with its step time."""
    simulation = SCHEMES[context.sync.implementation](context).simulate_long_run()
    useful_rate = sum(
        rates.steps_per_s - rates.lost_steps_per_s for rates in simulation.worker_rates
    )
    return simulation, context.steps_per_batch / useful_rate


def _has_random_routes(context: SimulationContext) -> bool:
    """Return whether the seed chooses paths or neighbours, of which a simulation sees one draw."""
    links = context.node_links
    is_hashed = links is not None and links.routed_network.spread == "hashed"
    return is_hashed or context.sync.neighbors == "random"
