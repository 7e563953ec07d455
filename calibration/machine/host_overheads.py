"""Measure the host overhead of training steps, and the contention of CPU ranks.

On a CPU, the compute thread also runs Python, autograd, DTensor dispatch and FSDP hooks, so kernels
hide none of them. Ranks also contend for shared caches, and Gloo's threads take cores from kernels.

Contention is timed directly. Each host time is the gap between the measured and predicted step of a
small probe plan, per kernel or collective. The probes are deep and narrow, so that host time
dominates. They take their steps in turn, so that a drift of the machine affects all alike. On a
GPU they are launch-bound, and their kernels hardly count.

Limits: at most two ranks, on an otherwise idle machine.
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.processes.gpus import NCCL_BACKEND
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.training.trainer import build_trainer, select_device
from rehearsal.calibration.backend.training.training_task import DROPOUT, build_task
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.environment import reduce_timing_noise
from rehearsal.calibration.machine.core_speed import CoreSpeed, ReferenceKernel
from rehearsal.calibration.machine.step_benchmark import build_step_fn, measure_step
from rehearsal.calibration.trimmed_mean import trimmed_mean
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.topologies.hardware import FULL_PRECISIONS
from rehearsal.units import Ratio, Seconds, parse_quantity

ProfileConstants = Mapping[str, float]  # by name, in SI units

_NUM_TRIALS = 5
_NUM_ROUNDS = 41
_WARMUP_ROUNDS = 3
_ALL_REDUCE_BYTES = int(parse_quantity("4 MiB", "B"))  # a typical gradient bucket or layer on CPUs
_COMM_TO_STEP_RATIO: Ratio = 0.8  # as long as can still hide behind the step
# Near 100 %, the slowdown f / (1 - f) magnifies noise, but changes no step time by much.
_MAX_EXPOSED_FRACTION: Ratio = 0.9
_INITIAL_HOST_TIME: Seconds = 10e-3  # long enough to be on the critical path
_MAX_SECANT_STEPS = 6
_FIT_TOLERANCE: Ratio = 0.001
_PROBE_MODEL = {
    "family": "llama",
    "layers": 6,
    "hidden": 96,
    "heads": 4,
    "kv_heads": 2,
    "feed_forward": 288,
    "sequence_length": 48,
    "vocabulary": 500,
}


class OverheadProbe(NamedTuple):
    """A small test plan, given as overrides, and the host-time constants fitted to it."""

    overrides: Mapping[str, Any]
    constants: tuple[str, ...]


_TWO_RANKS = {"cluster.gpus_per_node": 2}
_DATA_PARALLEL = _TWO_RANKS | {"batch.global": 6}
PROBES = (
    OverheadProbe({}, ("host_forward", "host_backward")),
    OverheadProbe(_DATA_PARALLEL | {"synchronization.bucket": "200 kB"}, ("host_message",)),
    OverheadProbe(_TWO_RANKS | {"parallelism.tensor": 2}, ("host_collective",)),
    OverheadProbe(_DATA_PARALLEL | {"parallelism.zero": 3}, ("host_sharded",)),
)


def build_probe_plan(profile: Path, overrides: Mapping[str, Any]) -> Plan:
    """Build the small Llama plan whose step time reveals a host overhead."""
    plan_sections = {
        "model": _PROBE_MODEL,
        "batch": {"global": 3, "micro": 3},
        # Master weights would add two casts per tensor, whose launches are not predicted.
        "training": {"precision": "fp32", "optimizer": "momentum", "master_weights": False},
        "cluster": {"device": str(profile)},
    }
    return apply_backend_overrides(Plan.from_mapping(plan_sections, overrides))


def measure_overheads(
    format_profile: Callable[[ProfileConstants], str],
    device: str,
    dtype_name: str,
    num_ranks: int,
    core_speed: CoreSpeed | None = None,
) -> dict[str, float]:
    """Measure the host time per kernel and collective, and on a CPU the slowdown from contention.

    Args:
        format_profile: Returns this machine's profile as TOML, with the given constants added.
        dtype_name: A dtype whose kernels the profile has.
        num_ranks: How many ranks may be started. With 1, only kernel launches are timed, in this
            process.
        core_speed: If given, it gets more samples, and step times are converted to its mean.

    Raises:
        RankError: A rank failed.
    """
    runnable_probes = PROBES if num_ranks > 1 else PROBES[:1]
    grad_dtype = "fp32" if dtype_name in FULL_PRECISIONS else dtype_name
    dtypes = {"training.precision": dtype_name, "training.gradient_precision": grad_dtype}
    probes = [probe._replace(overrides={**probe.overrides, **dtypes}) for probe in runnable_probes]
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        path = Path(folder, "machine.toml")
        # The probe plans use this machine's profile, still without the constants to fit.
        path.write_text(format_profile({}), encoding="utf-8")
        plans = [resolve_plan(build_probe_plan(path, probe.overrides)) for probe in probes]
        if num_ranks == 1:
            times = [measure_step(plan, device, num_steps=_NUM_ROUNDS).wall_time for plan in plans]
            return fit_host_times(times, {}, format_profile, probes)
        is_cpu = device == "cpu"
        backend = "gloo" if is_cpu else NCCL_BACKEND
        large = resolve_plan(build_probe_plan(path, {"batch.global": 12, "batch.micro": 12}))
        with LocalWorld(local_slots(2)) as world:
            contention = world.run(partial(_measure_contention, large))[0] if is_cpu else {}
            ranks = world.run(partial(_time_probes, plans, device, _NUM_ROUNDS), backend=backend)

    # A step takes as long as its slowest rank.
    times = [max(by_rank) for by_rank in zip(*(rank.step_times for rank in ranks), strict=True)]
    if core_speed:
        # Convert the times from the cores' speed during the probes to their mean speed.
        reference_times = (time for rank in ranks for time in rank.reference_times)
        slowdowns = [time / core_speed.initial_time for time in reference_times]
        core_speed.slowdowns += slowdowns
        times = [time * core_speed.mean_slowdown / statistics.fmean(slowdowns) for time in times]
    return fit_host_times(times, contention, format_profile, probes)


class _ProbeTimes(NamedTuple):
    """One rank's average step time of each probe, and its samples of the reference kernel [s]."""

    step_times: list[Seconds]
    reference_times: list[Seconds]


def _time_probes(
    plans: Sequence[ResolvedPlan], device: str, num_rounds: int, context: RankContext
) -> _ProbeTimes:
    """Run a step of each plan in turn. Rank 0 runs the first, single-rank plan alone."""
    hardware = get_device(device)
    reference = ReferenceKernel()
    lone_plan, *parallel_plans = plans
    tasks = [build_task(build_job(plan), device=device, dropout=DROPOUT) for plan in parallel_plans]
    select_device(tasks[0], context, 2)
    steps: list[Callable[[], object]] = [
        build_step_fn(lone_plan, device) if context.rank == 0 else list
    ]
    steps += [build_trainer(task, context).prepare_step(0) for task in tasks]
    rounds = []
    reference_times = []
    for index in range(_WARMUP_ROUNDS + num_rounds):
        context.report_progress(f"round {index} of the probes")
        times = []
        for step in steps:
            reference_times.append(reference.measure())
            hardware.synchronize()  # the barrier is Gloo's, and does not wait for a GPU
            dist.barrier()
            times.append(hardware.measure_time(step))
        rounds.append(times)
    by_plan = zip(*rounds[_WARMUP_ROUNDS:], strict=True)
    return _ProbeTimes([trimmed_mean(times) for times in by_plan], reference_times)


def fit_host_times(
    times: Sequence[Seconds],
    fixed_constants: ProfileConstants,
    format_profile: Callable[[ProfileConstants], str],
    probes: Sequence[OverheadProbe] = PROBES,
) -> dict[str, float]:
    """Return `fixed_constants` plus host overheads fitted to the probe plans' step `times`."""
    constants = dict(fixed_constants)

    def predict(probe: OverheadProbe, value: Seconds) -> Seconds:
        trial_constants = constants | dict.fromkeys(probe.constants, value)
        return predict_probe_time(probe, format_profile(trial_constants))

    for probe, measured in zip(probes, times, strict=True):
        host_time = _solve_host_time(partial(predict, probe), measured)
        # Later probes include the host times of earlier ones, so the order of `PROBES` matters.
        constants |= dict.fromkeys(probe.constants, host_time)
    return constants


def _solve_host_time(predict: Callable[[Seconds], Seconds], measured: Seconds) -> Seconds:
    """Return the host time at which a step takes `measured`; 0 if it takes that long without.

    A step time is convex in a host time, and flat while kernels hide the host. The secant method
    therefore starts from two long times.
    """
    if predict(0.0) >= measured:
        return 0.0
    previous = 2 * _INITIAL_HOST_TIME
    value = _INITIAL_HOST_TIME
    previous_time = predict(previous)
    for _ in range(_MAX_SECANT_STEPS):
        step_time = predict(value)
        if step_time == previous_time or abs(step_time / measured - 1) < _FIT_TOLERANCE:
            break
        slope = (previous_time - step_time) / (previous - value)
        previous = value
        previous_time = step_time
        value = max(value + (measured - step_time) / slope, 0.0)
    return value


def predict_probe_time(probe: OverheadProbe, profile_text: str) -> Seconds:
    """Predict a probe plan's step time from the TOML text of a calibration profile."""
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        path = Path(folder, "machine.toml")
        path.write_text(profile_text, encoding="utf-8")
        return simulate(build_probe_plan(path, probe.overrides)).step_time_s


def _measure_contention(plan: ResolvedPlan, context: RankContext) -> dict[str, float]:
    """Time a step alone, concurrently on two ranks, and overlapping a series of all-reduces.

    The series takes almost as long as the step. What it adds to the step is a difference of two
    step times, whose noise would swamp the cost of a single all-reduce.
    """
    reduce_timing_noise()
    step = build_step_fn(plan, "cpu")
    buffer = torch.zeros(_ALL_REDUCE_BYTES // torch.float32.itemsize)

    trials = [
        _time_on_both_ranks(step) / _time_on_both_ranks(partial(dist.all_reduce, buffer))
        for _ in range(_NUM_TRIALS)
    ]
    count = torch.tensor(math.ceil(_COMM_TO_STEP_RATIO * statistics.median(trials)))
    dist.broadcast(count, 0)
    buckets = [buffer.clone() for _ in range(int(count))]

    def communicate(compute: Callable[[], object]) -> None:
        works = [dist.all_reduce(bucket, async_op=True) for bucket in buckets]
        compute()
        for work in works:
            work.wait()

    calls: list[Callable[[], object]] = [
        step if context.rank == 0 else list,  # `list` is a no-op: rank 0 steps alone
        step,
        partial(communicate, step),
        partial(communicate, list),
    ]
    rounds = [[_time_on_both_ranks(call) for call in calls] for _ in range(_NUM_ROUNDS)]
    return estimate_contention(rounds)


def estimate_contention(rounds: Sequence[Sequence[Seconds]]) -> dict[str, float]:
    """Return `crowding` and `overlap_slowdown` from rounds of interleaved timings.

    Times are compared within a round, because a machine's speed drifts.

    Args:
        rounds: The times of a step alone, on both ranks, on both with communication, and of that
            communication alone.
    """
    crowding = trimmed_mean(concurrent / solo for solo, concurrent, _, _ in rounds)
    exposed_fraction = trimmed_mean(
        (overlapped - max(concurrent, comm_time)) / min(concurrent, comm_time)
        for _, concurrent, overlapped, comm_time in rounds
    )
    exposed_fraction = min(max(exposed_fraction, 0.0), _MAX_EXPOSED_FRACTION)
    return {
        "crowding": max(crowding, 1.0),
        "overlap_slowdown": exposed_fraction / (1.0 - exposed_fraction),
    }


def _time_on_both_ranks(call: Callable[[], object]) -> Seconds:
    """Return the time of the slower rank, without the barriers, which can take milliseconds."""
    dist.barrier()
    start = time.perf_counter()
    call()
    elapsed = torch.tensor(time.perf_counter() - start)
    dist.all_reduce(elapsed, dist.ReduceOp.MAX)
    return float(elapsed)
