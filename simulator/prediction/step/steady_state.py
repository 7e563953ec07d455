"""Extrapolate the time of a step with many micro-batches from a short step with few.

Once a pipeline is full, its schedule repeats after a fixed number of micro-batches, called a round.
Each round usually takes the same time T. Simulating the short step gives two points in time:

* D, when the first op that differs from a longer step becomes ready;
* S, after which every op of every stream starts and ends T later in the next round.

If S precedes D - T and the start of all ops running at D - T, the same ops are equally far along at
D and at D - T. Each further round therefore adds exactly T, and the result equals the full
simulation up to rounding.

This test fails if a stream's queue of ops (its backlog) grows or shrinks. In that case a longer
step is tried, and finally the full one. `_estimate_period` covers a growing backlog in a very long
step on one rank, and messages that share the NICs of a switch, which may never repeat exactly.

Limits: a step whose messages share NICs is extrapolated from its mean over at least 32 micro-
batches, which can be 3 % off.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from math import ceil, inf
from operator import itemgetter
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.engines.op_graph import OpGraph
from rehearsal.simulator.lowering.plan_schedule import build_plan_schedule
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.prediction.step.job import Job, lower_and_time
from rehearsal.simulator.prediction.step.nic_contention import nic_wait_time
from rehearsal.simulator.prediction.step.partitioning import add_schedule
from rehearsal.simulator.prediction.step.simulated_step import SimulatedStep, run_ops
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.primitives.workload import OpLabel, OpTable
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Ratio, Seconds

_RELATIVE_TOLERANCE: Ratio = 1e-12  # of op times, relative to the step
_SETTLING_MICROBATCHES = (1, 12)  # first two attempts; then 4 times as many
_MAX_SIMULATED_FRACTION: Ratio = 0.7  # a longer short step saves nothing
# Shared links often have no period, and a report simulates a short step twice.
_MAX_SIMULATED_FRACTION_ROUTED: Ratio = 0.45
# A step with a backlog is simulated in full up to this many ops. Its streams drift, so only a full
# run attributes the exposed time exactly to each kind of message.
_MAX_BACKLOG_OPS = 100_000
_MIN_AVERAGED_MICROBATCHES = 32


def launch_lead_time(graph: OpGraph, index: int) -> Seconds:
    """Return how long before an op is ready the CPU must start launching it to cause no delay."""
    return max(graph.host_time[index], graph.end_if_idle[index] - graph.device_time[index])


TimeWindow = tuple[Seconds, Seconds]
"""A start and an end time [s]."""


class SteadyState(NamedTuple):
    """A step with many micro-batches, as a short step plus repeats of one round.

    A round is the group of micro-batches after which the schedule repeats.

    Fields:
        shorter: The plan of `short_step` with one round less.
        extra_rounds: How many more rounds the full step has than `short_step`.
        windows: The start and end of one round on each rank [s].
        lag: How much further queued messages fall behind per round; in `round_time` but not in
            `windows` [s].
    """

    short_step: SimulatedStep
    shorter: ScheduledPlan
    round_time: Seconds
    extra_rounds: int
    windows: tuple[TimeWindow, ...]
    lag: Seconds = 0.0

    @property
    def time(self) -> Seconds:
        """The time of the full step, extrapolated from the short step [s]."""
        return self.short_step.time + self.extra_rounds * self.round_time


def num_simulated_microbatches(
    cluster: ClusterSection, schedule: str, pp_size: int, num_microbatches: int
) -> int:
    """Return the fewest micro-batches that are simulated if the rest can be extrapolated.

    The count covers both shortened steps that the memory prediction compares.
    """
    for num_rounds, round_size in _iter_round_counts(
        cluster, schedule, pp_size, num_microbatches, is_routed=cluster.has_graph
    ):
        return min((2 * num_rounds + 1) * round_size, num_microbatches)
    return num_microbatches


def find_steady_state(
    scheduled_plan: ScheduledPlan, run_job: Callable[[Job], SimulatedStep], *, seed: int = 0
) -> SteadyState | None:
    """Find a step with fewer micro-batches from which the full one extrapolates, or None.

    `run_job` simulates a short step, and `seed` seeds hashed routing.
    """
    if scheduled_plan.resolved.has_unequal_replicas:
        return None  # each class of replicas has its own period
    earlier = None
    earlier_extra_rounds = 0
    for shorter_plan, short_plan, extra_rounds in iter_short_steps(scheduled_plan, for_times=True):
        short_step = run_job(lower_and_time(short_plan, seed=seed))
        period = _find_period(short_step, shorter_plan)
        if period is None and earlier is not None:
            num_rounds = earlier_extra_rounds - extra_rounds
            period = _estimate_period(short_step, shorter_plan, earlier, num_rounds)
        if period is not None:
            return SteadyState(
                short_step, shorter_plan, period.time, extra_rounds, period.windows, period.lag
            )
        earlier = short_step
        earlier_extra_rounds = extra_rounds
    return None


def iter_short_steps(
    scheduled_plan: ScheduledPlan, *, for_times: bool = False
) -> Iterator[tuple[ScheduledPlan, ScheduledPlan, int]]:
    """Yield shortened versions of a step, with increasingly many micro-batches.

    In each `(shorter, short, extra_rounds)`, `short` has one round of micro-batches more than
    `shorter`, and `extra_rounds` fewer than the plan. With `for_times`, steps are left out in which
    the order of the passes repeats, but seldom their times.
    """
    plan = scheduled_plan.resolved
    parallelism = scheduled_plan.resolved.parallelism
    for num_rounds, round_size in _iter_round_counts(
        plan.cluster,
        parallelism.schedule,
        parallelism.pipeline,
        plan.num_microbatches,
        is_routed=scheduled_plan.needs_routes,
        for_times=for_times,
    ):
        shorter, short = (
            scheduled_plan.with_schedule(
                build_plan_schedule(plan, num_microbatches=num_microbatches)
            )
            for num_microbatches in (round_size * num_rounds, round_size * (num_rounds + 1))
        )
        yield shorter, short, plan.num_microbatches // round_size - num_rounds - 1


def _iter_round_counts(  # noqa: PLR0913 - a step and two options
    cluster: ClusterSection,
    schedule: str,
    pp_size: int,
    num_microbatches: int,
    *,
    is_routed: bool,
    for_times: bool = False,
) -> Iterator[tuple[int, int]]:
    """Yield `(rounds, micro-batches per round)` for increasingly long steps to simulate."""
    get_round_shape = SCHEDULES[schedule].steady_state
    if get_round_shape is None or cluster.background or cluster.shared_cores:
        return
    round_size, num_in_flight, num_settling = get_round_shape(pp_size)
    max_fraction = _MAX_SIMULATED_FRACTION_ROUTED if is_routed else _MAX_SIMULATED_FRACTION
    max_rounds = max_fraction * (num_microbatches // round_size)
    settling_rounds, min_retry_rounds = (
        ceil(count / round_size) for count in _SETTLING_MICROBATCHES
    )
    if not is_routed:  # shared links take longer to settle
        settling_rounds = _SETTLING_MICROBATCHES[0] // round_size
    if for_times:
        settling_rounds = max(settling_rounds, ceil(num_settling / round_size))
    if for_times and is_routed:  # a queue on a link delays each micro-batch in flight
        min_retry_rounds = max(min_retry_rounds, ceil(num_in_flight / round_size))
    while (num_rounds := ceil(num_in_flight / round_size) + settling_rounds) + 1 < max_rounds:
        yield num_rounds, round_size
        settling_rounds = max(4 * settling_rounds, min_retry_rounds)


def analytical_step_time(scheduled_plan: ScheduledPlan) -> Seconds:
    """Return the step time as the longest path through the ops' dependency graph [s].

    Raises:
        DeadlockError: The schedule cannot run.
    """
    steady_state = find_steady_state(scheduled_plan, run_ops)
    if steady_state is None:
        full_step = run_ops(lower_and_time(add_schedule(scheduled_plan)))
        return full_step.time + nic_wait_time(full_step.job, full_step.time)
    return steady_state.time + nic_wait_time(steady_state.short_step.job, steady_state.time)


class _Period(NamedTuple):
    """The time per steady-state round of micro-batches, and one such round on each rank [s]."""

    time: Seconds
    windows: tuple[TimeWindow, ...]
    lag: Seconds = 0.0  # see `SteadyState`


class _ProgramCycle(NamedTuple):
    """The repeating part of a rank's op list, in which op k recurs at k + `length`.

    Fields:
        program: The rank's op indices in the order that the CPU issues them.
        start, stop: The half-open range of positions k in `program` that recur.
        warm_up, first_round: Each stream's last op before `start` and before `start + length`,
            respectively.
        last_round, drain: Each stream's first op from `stop` and from `stop + length`,
            respectively.
        compute_pairs: The ops at k and k + `length` on the compute stream.
    """

    program: list[int]
    length: int
    start: int
    stop: int
    warm_up: Collection[int]
    first_round: Collection[int]
    last_round: Collection[int]
    drain: Collection[int]
    compute_pairs: list[tuple[int, int]]


def _find_period(step: SimulatedStep, shorter_plan: ScheduledPlan) -> _Period | None:
    """Return the time per steady-state round of micro-batches, or None if not yet periodic."""
    cycles = _find_all_cycles(step, shorter_plan)
    if not cycles:
        return None
    tolerance = _RELATIVE_TOLERANCE * max(step.times.end[cycle.program[-1]] for cycle in cycles)
    drain_time = min(_first_ready_time(step, cycle.drain) for cycle in cycles)
    window = _last_round_window(step, cycles[0], drain_time + tolerance)
    if window is None:
        return None
    period = window[1] - window[0]
    # A longer step runs the ops of its next round where this one begins to drain.
    last_round_time = min(_first_ready_time(step, cycle.last_round) for cycle in cycles)
    drain_time = min(drain_time, period + last_round_time)
    windows = []
    periodic_since = drain_time
    for cycle in cycles:
        window = _last_round_window(step, cycle, drain_time + tolerance)
        if window is None:
            return None
        windows.append(window)
        running_since = _earliest_running_ready_time(step, cycle, drain_time - tolerance)
        periodic_since = min(periodic_since, window[1], running_since)
    periodic_since = max(periodic_since - 2 * tolerance, drain_time - period + tolerance)
    for cycle in cycles:
        if not _is_periodic(step, cycle, period, (periodic_since, drain_time), tolerance):
            return None
        position = _first_unfinished_position(step, cycle, drain_time - period + tolerance)
        if not _is_host_steady(step, cycle, position, period, tolerance):
            return None
    return _Period(period, tuple(windows))


# Cycles depend only on the op table, which many layouts share.
_CYCLE_CACHE: WeakKeyDictionary[OpTable, dict[tuple[int, ...], list[_ProgramCycle]]] = (
    WeakKeyDictionary()
)


def _find_all_cycles(step: SimulatedStep, shorter_plan: ScheduledPlan) -> list[_ProgramCycle]:
    """Return the repeating part of each rank's op list, or `[]` if any rank has none."""
    schedule_pairs = zip(step.job.schedule, shorter_plan.schedule, strict=True)
    passes_per_round = tuple(len(longer) - len(shorter) for longer, shorter in schedule_pairs)
    cache = _CYCLE_CACHE.setdefault(step.job.workload.op_table, {})
    if passes_per_round not in cache:
        candidates = [
            _find_cycle(step, rank, passes_per_round[sim_rank.pipeline])
            for rank, sim_rank in enumerate(step.job.workload.sim_ranks)
        ]
        cycles = [cycle for cycle in candidates if cycle is not None]
        cache[passes_per_round] = cycles if len(cycles) == len(candidates) else []
    return cache[passes_per_round]


def _estimate_period(
    step: SimulatedStep, shorter_plan: ScheduledPlan, earlier: SimulatedStep, num_rounds: int
) -> _Period | None:
    """Return the mean time of the `num_rounds` rounds that `step` has beyond `earlier`, or None.

    It is exact for a backlog on one rank, such as HSDP's all-reduces on a slow link: their stream
    never idles, so each round adds the same time. Rounds that share NICs vary around it.
    """
    cycles = _find_all_cycles(step, shorter_plan)
    end = step.times.end
    rounds = [[(end[b] - end[a], end[b]) for a, b in cycle.compute_pairs] for cycle in cycles]
    if step.job.routed is not None or not rounds or not all(rounds):
        return None
    period = (step.time - earlier.time) / num_rounds
    length = min(period, *(max(rank_rounds)[0] for rank_rounds in rounds))
    count = _count_microbatches(step.job)
    earlier_count = _count_microbatches(earlier.job)
    if step.times.network_time and earlier.times.network_time:
        is_steady = count - earlier_count >= _MIN_AVERAGED_MICROBATCHES
    else:
        num_ops = len(end) * step.job.resolved.num_microbatches / count
        is_steady = len(rounds) == 1 and length < period and num_ops > _MAX_BACKLOG_OPS
    # Each rank's window is its most typical round.
    ends = (min(each for each in rank_rounds if each[0] >= length)[1] for rank_rounds in rounds)
    windows = tuple((window_end - length, window_end) for window_end in ends)
    return _Period(period, windows, period - length) if is_steady else None


def _count_microbatches(job: Job) -> int:
    return 1 + max(action.microbatch for actions in job.schedule for action in actions)


def _find_cycle(step: SimulatedStep, rank: int, passes_per_round: int) -> _ProgramCycle | None:
    """Find the part of a rank's op list that repeats every `passes_per_round` passes."""
    # The anchors are the same pass in two consecutive rounds, in the middle of the schedule.
    rank_schedule = step.job.schedule[step.job.workload.sim_ranks[rank].pipeline]
    position = (len(rank_schedule) + passes_per_round) // 2
    first_anchor = rank_schedule[position - passes_per_round]
    second_anchor = rank_schedule[position]
    if first_anchor[:2] != second_anchor[:2]:
        return None
    program = step.graph.ops_by_rank[rank]
    op_table = step.job.workload.op_table
    select_program = itemgetter(*program)
    labels = select_program(op_table.labels)
    sequence_indices = select_program(op_table.sequence_indices)
    # Grow the range from the anchor in both directions while the ops recur.
    start = stop = _find_action(first_anchor, labels)
    length = _find_action(second_anchor, labels) - start
    while (
        stop + length < len(sequence_indices)
        and sequence_indices[stop] == sequence_indices[stop + length]
    ):
        stop += 1
    while start and sequence_indices[start - 1] == sequence_indices[start - 1 + length]:
        start -= 1
    if 2 * (stop - start) < length:
        return None
    streams = select_program(op_table.streams)

    def last_op_per_stream(positions: slice) -> Collection[int]:
        # Later entries overwrite earlier ones, so a reversed slice finds first ops.
        return tuple(dict(zip(streams[positions], program[positions], strict=True)).values())

    pairs = zip(program[start:stop], program[start + length :], strict=False)
    return _ProgramCycle(
        program,
        length,
        start,
        stop,
        warm_up=last_op_per_stream(slice(start)),
        first_round=last_op_per_stream(slice(start + length)),
        last_round=last_op_per_stream(slice(None, stop - 1, -1)),
        drain=last_op_per_stream(slice(None, stop + length - 1, -1)),
        compute_pairs=[pair for pair in pairs if op_table.streams[pair[0]] == "compute"],
    )


def _first_ready_time(step: SimulatedStep, ops: Collection[int]) -> Seconds:
    return min(map(step.times.ready.__getitem__, ops), default=inf)


def _last_round_window(
    step: SimulatedStep, cycle: _ProgramCycle, until: Seconds
) -> TimeWindow | None:
    """Return the end times of the last kernel before `until` and its copy a round earlier."""
    end = step.times.end
    for earlier_op, later_op in reversed(cycle.compute_pairs):
        if end[later_op] <= until:
            return end[earlier_op], end[later_op]
    return None


def _earliest_running_ready_time(
    step: SimulatedStep, cycle: _ProgramCycle, time_point: Seconds
) -> Seconds:
    """Return the earliest ready time of the repeated ops unfinished at `time_point`."""
    ready = step.times.ready
    end = step.times.end
    ops = cycle.program[cycle.start + cycle.length : cycle.stop + cycle.length]
    return min([ready[index] for index in ops if end[index] > time_point], default=inf)


def _first_unfinished_position(
    step: SimulatedStep, cycle: _ProgramCycle, time_point: Seconds
) -> int:
    """Return the position of the first repeating op that ends after `time_point`, or the last."""
    end = step.times.end
    program = cycle.program
    positions = range(cycle.start, cycle.stop)
    return next(
        (position for position in positions if end[program[position]] > time_point), positions[-1]
    )


def _is_periodic(
    step: SimulatedStep,
    cycle: _ProgramCycle,
    period: Seconds,
    window: TimeWindow,
    tolerance: Seconds,
) -> bool:
    """Return whether a rank's streams repeat in `window` what they did a period ago.

    The window must be at most one period long and end before the step drains.
    """
    ready = step.times.ready
    end = step.times.end
    window_start, window_end = window[0] - period, window[1] - period - tolerance
    program = cycle.program
    first_start = cycle.start
    second_start = cycle.start + cycle.length
    for ops, limit in ((cycle.warm_up, window_start), (cycle.first_round, window_start + period)):
        for index in ops:
            if end[index] > limit:
                return False
    for earlier_op, later_op in zip(
        program[first_start : cycle.stop], program[second_start:], strict=False
    ):
        if end[earlier_op] <= window_start and end[later_op] <= window[0]:
            continue
        for op_times in (ready, end):
            earlier_time = op_times[earlier_op]
            shifted_time = op_times[later_op] - period
            # With a backlog the two can lie on either side of the period.
            if (
                (earlier_time < window_end or shifted_time < window_end)
                and (earlier_time > window_start or shifted_time > window_start)
                and abs(shifted_time - earlier_time) > tolerance
            ):
                return False
    return True


def _is_host_steady(
    step: SimulatedStep, cycle: _ProgramCycle, position: int, period: Seconds, tolerance: Seconds
) -> bool:
    """Return whether the CPU launches at the GPU's pace or is too far ahead to delay it.

    A CPU that gains on the GPU must delay no op from `position` on, because that delay would not
    recur in a longer step.
    """
    graph = step.graph
    times = step.times
    issue_time = _host_free_time(step, cycle.program, position)
    host_gain_per_round = period - (
        _host_free_time(step, cycle.program, position + cycle.length) - issue_time
    )
    if host_gain_per_round <= tolerance:
        return host_gain_per_round >= -tolerance
    for index in cycle.program[position:]:
        if issue_time + launch_lead_time(graph, index) > times.ready[index]:
            return False
        if graph.blocks_host[index]:
            break
        issue_time += graph.host_time[index]
    return True


def _host_free_time(step: SimulatedStep, program: list[int], position: int) -> Seconds:
    """Return the time at which the host has issued all ops before `position`."""
    graph = step.graph
    start = 0
    free_time = 0.0
    for earlier_position in reversed(range(position)):
        if graph.blocks_host[program[earlier_position]]:
            start = earlier_position
            free_time = step.times.host_start[program[earlier_position]]
            break
    for index in program[start:position]:
        free_time += graph.host_time[index]
    return free_time


def _find_action(action: Action, labels: Sequence[OpLabel]) -> int:
    """Return the index of a pass among op labels, which hold either it or its string form."""
    try:
        return labels.index(action)
    except ValueError:
        return labels.index(str(action))
