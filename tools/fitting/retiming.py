"""Recompute a plan's step time under many calibration profiles without rebuilding it.

Lowering and the dependency graph depend only on the plan, so they are built once. A constant may be
an array with one entry per profile: kernel sequences are timed for all profiles in one pass, and
the longest path is computed for each.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from itertools import starmap
from typing import Any

import numpy as np
from typing_extensions import override

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import OpGraph, build_op_graph, build_overlap_model
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.step.job import Job, build_job_graph, lower_and_time
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from rehearsal.simulator.prediction.step.simulated_step import SimulatedStep
from rehearsal.simulator.prediction.step.steady_state import find_steady_state
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.pricing.price import OpTiming
from rehearsal.simulator.primitives.workload import KernelSequence
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_schema import CONSTANT_UNITS, LINK_UNITS
from rehearsal.topologies.units import FlopPerSecond, Ratio, Seconds

KernelTimeCache = dict[tuple[str, FlopPerSecond, KernelWork], Seconds]
"""Kernel times under one profile, by device name, peak rate and kernel."""


@dataclass(frozen=True, slots=True)
class _CachingCostModel(CostModel):
    """A cost model that times equal kernels only once."""

    kernel_times: KernelTimeCache = field(default_factory=dict)

    @override
    def unscaled_kernel_time(self, kernel: KernelWork) -> Seconds:
        peak = self.low_precision_peak_flops if kernel.is_low_precision else self.peak_flops
        key = (self.cluster.device.name, peak, kernel)
        time = self.kernel_times.get(key)
        if time is None:
            # A dataclass with slots cannot use `super()` without arguments.
            time = self.kernel_times[key] = CostModel.unscaled_kernel_time(self, kernel)
        return time


@dataclass(frozen=True, slots=True, eq=False)
class StepGraph:
    """The op graph of a training step, possibly shortened to fewer micro-batches.

    Fields:
        graph: Its durations are replaced on each call of `makespan`.
        sequence_indices: Maps the job's kernel sequences to `LoweredPlan.sequences`.
    """

    job: Job
    graph: OpGraph
    sequence_indices: tuple[int, ...]

    def makespan(self, timings: Sequence[OpTiming], slowdown: Ratio) -> Seconds:
        """Return the step's critical-path length, given each kernel sequence's timing [s]."""
        workload = self.job.workload
        sequence_timings = [timings[index] for index in self.sequence_indices]
        op_timings = [sequence_timings[index] for index in workload.op_table.sequence_indices]
        graph = replace(
            self.graph,
            device_time=[timing.device_time for timing in op_timings],
            end_if_idle=[timing.end_if_idle for timing in op_timings],
            host_time=[timing.host_time for timing in op_timings],
            overlap=build_overlap_model(workload, sequence_timings, slowdown),
        )
        return max(compute_longest_path(graph).end)


@dataclass(frozen=True, slots=True, eq=False)
class LoweredPlan:
    """A plan's op graph, built once so that it can be timed under any calibration profile.

    If a step repeats one group of micro-batches (a round) many times, its time is extrapolated from
    two short steps.

    Fields:
        step_graphs: The full step, or two short steps that differ by one round.
        extra_rounds: Rounds of the full step beyond those of the first graph.
        sequences: The distinct kernel sequences.
    """

    step_graphs: tuple[StepGraph, ...]
    extra_rounds: int
    sequences: tuple[KernelSequence, ...]

    @property
    def job(self) -> Job:
        """The job of the first entry in `step_graphs`."""
        return self.step_graphs[0].job

    def step_times(
        self, profile: Profile, num_profiles: int = 1, kernel_times: KernelTimeCache | None = None
    ) -> FloatArray:
        """Return the step time under each of `num_profiles` profiles [s].

        Args:
            profile: Each constant is a scalar or an array of length `num_profiles`.
            num_profiles: The number of profiles that `profile` represents.
            kernel_times: A cache shared with other plans under the same profile.
        """
        base_model = build_cost_model(self.job.resolved.with_profile(profile))
        arguments = {f.name: getattr(base_model, f.name) for f in fields(CostModel) if f.init}
        cache = {} if kernel_times is None else kernel_times
        cost_model = _CachingCostModel(**arguments, kernel_times=cache)
        # By kernel sequence, field of `OpTiming` and profile.
        table = np.empty((len(self.sequences), len(fields(OpTiming)), num_profiles))
        for rows, sequence in zip(table, self.sequences, strict=True):
            timing = cost_model.sequence_timing(sequence)
            for row, timing_field in zip(rows, fields(OpTiming), strict=True):
                row[:] = getattr(timing, timing_field.name)
        slowdowns = np.broadcast_to(profile.overlap_slowdown, num_profiles).tolist()
        return np.array(
            [
                self._step_time(list(starmap(OpTiming, table[:, :, index].tolist())), slowdown)
                for index, slowdown in enumerate(slowdowns)
            ]
        )

    def _step_time(self, timings: Sequence[OpTiming], slowdown: Ratio) -> Seconds:
        short_time, *longer_times = (
            step_graph.makespan(timings, slowdown) for step_graph in self.step_graphs
        )
        return short_time + sum(
            self.extra_rounds * (longer_time - short_time) for longer_time in longer_times
        )


def lower_for_retiming(plan: ResolvedPlan) -> LoweredPlan:
    """Build a plan's ops and dependencies, which no calibration constant affects.

    Equal kernel sequences, such as those of equal pipeline stages, are merged.
    """
    scheduled = schedule_plan(plan)
    steady_state = find_steady_state(scheduled, _simulate_job)
    jobs = (
        [lower_and_time(scheduled)]
        if steady_state is None
        else [lower_and_time(steady_state.shorter), steady_state.short_step.job]
    )
    index_by_content: dict[tuple[Any, ...], int] = {}
    sequences: list[KernelSequence] = []
    step_graphs = []
    for job in jobs:
        indices = []
        for sequence in job.workload.sequences:
            index = index_by_content.setdefault((sequence.phase, sequence.items), len(sequences))
            if index == len(sequences):
                sequences.append(sequence)
            indices.append(index)
        graph = build_op_graph(job.workload, job.timings)
        step_graphs.append(StepGraph(job, graph, tuple(indices)))
    # `steady_state.extra_rounds` counts from the second graph, which is one round longer.
    extra_rounds = steady_state.extra_rounds + 1 if steady_state else 0
    return LoweredPlan(tuple(step_graphs), extra_rounds, tuple(sequences))


def _simulate_job(job: Job) -> SimulatedStep:
    graph = build_job_graph(job)
    return SimulatedStep(job, graph, compute_longest_path(graph))


def constant_unit(name: str) -> str:
    """Return the unit of a constant such as `host_forward` or `links.nvlink-3.hop`.

    Raises:
        KeyError: Profiles have no such constant.
    """
    prefix, _, suffix = name.partition(".")
    return LINK_UNITS[suffix.rpartition(".")[2]] if prefix == "links" else CONSTANT_UNITS[name]


def with_constants(profile: Profile, values: Mapping[str, Any]) -> Profile:
    """Return `profile` with the named constants replaced."""
    device_values = {name: value for name, value in values.items() if "." not in name}
    links = dict(profile.links)
    for name, value in values.items():
        if "." in name:
            link, _, constant = name.removeprefix("links.").rpartition(".")
            links[link] = replace(links[link], **{constant: value})
    return replace(profile, links=links, **device_values)
