"""Suggest the small run that would most narrow a larger job's prediction interval."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from rehearsal.calibration.from_run.posterior import add_run_to_covariance, make_measured_run
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import narrowing_factor
from rehearsal.simulator.prediction.intervals.sensitivity import (
    compute_sensitivities,
    profile_with_parameters,
)
from rehearsal.simulator.prediction.memory.oom_risk import fit_verdict
from rehearsal.simulator.prediction.memory.peak import find_step_peak
from rehearsal.simulator.prediction.resolve import automatic_values
from rehearsal.simulator.prediction.step.job import partition_plan
from rehearsal.topologies.calibrated_runs import CalibratedRuns
from rehearsal.topologies.layers import ParameterValues
from rehearsal.topologies.units import Ratio

_DEFAULT_SCALE_UP = 32  # default target's nodes over the largest run's
_MAX_TARGET_NODES = 512
_NUM_NODE_COUNTS = 3  # candidates, doubling each time
_MIN_IMPROVEMENT: Ratio = 0.97  # a larger run must shrink the width by this factor

PlanOverrides = dict[str, int]


class NextRun(NamedTuple):
    """The small run whose measurement would most narrow the target's prediction interval.

    Fields:
        changes: The plan keys to set for this run.
        width: The target's interval width after the run, relative to now.
    """

    changes: PlanOverrides
    width: Ratio


def scale_up_plan(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the same job on many more nodes, with the same batch per GPU."""
    nodes = plan.cluster.nodes
    with suppress(RehearsalError):
        target_nodes = nodes * max(min(_DEFAULT_SCALE_UP, _MAX_TARGET_NODES // nodes), 1)
        return _apply_overrides(
            plan, _overrides_for_nodes(plan, target_nodes, plan.num_microbatches)
        )
    return plan


def suggest_next_run(
    target: ResolvedPlan, values: ParameterValues, runs: CalibratedRuns
) -> NextRun | None:
    """Return the smaller run whose measurement most narrows `target`'s prediction interval.

    Return None if no run narrows it by 3 %.
    """
    _, target_sensitivities = compute_sensitivities(target, values)
    current_width, best = narrowing_factor(target, target_sensitivities, runs), None
    for overrides, plan in _iter_small_runs(target, values):
        time, run_sensitivities = compute_sensitivities(plan, values)
        updated_runs = add_run_to_covariance(runs, make_measured_run(plan, time), run_sensitivities)
        relative_width = (
            narrowing_factor(target, target_sensitivities, updated_runs) / current_width
        )
        if relative_width < _MIN_IMPROVEMENT * (best.width if best else 1.0):
            best = NextRun(overrides, relative_width)
    return best


def _iter_small_runs(
    target: ResolvedPlan, values: ParameterValues
) -> Iterator[tuple[PlanOverrides, ResolvedPlan]]:
    """Yield versions of `target` on fewer nodes that may fit in memory.

    Each size is also tried with few micro-batches, which exposes communication time.
    """
    gpus_per_replica = target.world_size // target.parallelism.data
    nodes, num_sizes_tried = -(-gpus_per_replica // target.cluster.devices_per_node), 0
    while nodes < target.cluster.nodes and num_sizes_tried < _NUM_NODE_COUNTS:
        plans = []
        for num_microbatches in dict.fromkeys(
            [target.num_microbatches, target.parallelism.pipeline]
        ):
            overrides = _overrides_for_nodes(target, nodes, num_microbatches)
            with suppress(RehearsalError):
                plan = _apply_overrides(target, overrides)
                job = partition_plan(plan.with_profile(profile_with_parameters(plan, values)))
                if fit_verdict(find_step_peak(job).breakdown, job.cluster.device.memory) != "no":
                    plans.append((overrides, plan))
        yield from plans
        nodes, num_sizes_tried = 2 * nodes, num_sizes_tried + bool(plans)


def _overrides_for_nodes(
    plan: ResolvedPlan, num_nodes: int, num_microbatches: int
) -> PlanOverrides:
    dp_size = plan.parallelism.data * num_nodes // plan.cluster.nodes
    global_batch = dp_size * plan.batch.micro * num_microbatches
    return {"cluster.nodes": num_nodes, "batch.global": global_batch}


def _apply_overrides(plan: ResolvedPlan, overrides: PlanOverrides) -> ResolvedPlan:
    return vary_plan(plan, {**overrides, "parallelism.data": None})


def vary_plan(plan: ResolvedPlan, overrides: Mapping[str, Any]) -> ResolvedPlan:
    """Return a variant with the same micro-batch size and other automatic defaults."""
    # Not resolved again: new choices would make it another job than the measured one.
    return freeze_plan(plan.source.replace({**automatic_values(plan), **overrides}))
