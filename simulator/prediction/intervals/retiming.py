"""Time the ops of a predicted step again on other hardware, without lowering or routing them.

The step is the longest path through its ops, which is several times faster to find than a
simulation. Its ratio to the same path on the plan's own hardware then scales the prediction.

Limits: contention for links is assumed to grow in proportion. Of what a relaxed scheme sends
between its workers, only the total time scales, and generation in RL does not change.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import compress
from math import inf
from typing import NamedTuple

from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_dependencies import get_workload_order
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.prediction.intervals.variations import Hardware, HardwareChange
from rehearsal.simulator.prediction.results.data_loading import data_loader_wait
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.prediction.step.op_timings import estimate_timings, share_server_links
from rehearsal.simulator.prediction.step.step_time import step_time
from rehearsal.simulator.primitives.workload import KernelSequence, Workload
from rehearsal.simulator.timing.cache import IdentityKey
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.simulator.timing.op_timing import OpTiming
from rehearsal.units import BytesPerSecond, Ratio, Seconds

_MAX_CACHED_OPS = 5000  # of one job
_MIN_EXTRAPOLATED_CHANGE: Ratio = 0.005  # a smaller one of the short step stands for the long one


class _Path(NamedTuple):
    """A step without any slowdown from overlap, and the time of a rank's own message ops."""

    time: Seconds
    message_time: Seconds

    def extrapolate(self, shorter: _Path, num_rounds: int) -> _Path:
        """Return the path with further rounds, given that with one round less."""
        return _Path(
            self.time + num_rounds * (self.time - shorter.time),
            self.message_time + num_rounds * (self.message_time - shorter.message_time),
        )


class Retimer:
    """Finds the step time of a prediction under variations of its hardware."""

    def __init__(self, result: Prediction) -> None:
        self._result = result
        self._step = result.known_from
        self._plan = get_resolved_plan(result)
        self._hardware = Hardware(self._plan.built_cluster, self._plan.profile)
        self._paths: dict[tuple[int, HardwareChange | None], _Path] = {}

    def compare(self, variation: HardwareChange) -> Ratio:
        """Return the step time under a variation ÷ the predicted one."""
        result = self._result
        if variation.apply(self._hardware) == self._hardware:
            return 1.0
        if result.rollout:
            return self._compare_rl_step(variation)
        if self._plan.synchronization.spec.has_independent_workers:
            return self._compare_workers(variation)
        if self._plan.cluster.read_rate is None:
            return self._compare_ops(variation)
        busy_time = result.step_time_s - result.breakdown.data_loading_s
        # A calibrated step has its own pace of loading, and may even beat the stated one.
        loading_time = result.step_time_s
        if not result.breakdown.data_loading_s:
            loading_time = min(data_loader_wait(self._plan, 0.0), loading_time)
        return max(self._compare_ops(variation) * busy_time, loading_time) / result.step_time_s

    def _compare_ops(self, variation: HardwareChange) -> Ratio:
        """Return that ratio for the synchronous step, which may be one worker's or one update."""
        longer_job = self._step.longer[0]
        if longer_job.resolved.world_size == 1 and not variation.changes_kernels:
            return 1.0
        base = self._find_path(longer_job, None)
        path = self._find_path(longer_job, variation)
        slowdown = longer_job.profile.overlap_slowdown
        ratio = _compare_paths(base, path, slowdown)
        num_rounds = self._step.num_extra_rounds - 1
        if num_rounds <= 0 or abs(ratio - 1) < _MIN_EXTRAPOLATED_CHANGE:
            return ratio
        shorter_job = self._step.shorter[0]
        base = base.extrapolate(self._find_path(shorter_job, None), num_rounds)
        path = path.extrapolate(self._find_path(shorter_job, variation), num_rounds)
        return _compare_paths(base, path, slowdown)

    def _find_path(self, job: Job, variation: HardwareChange | None) -> _Path:
        key = (id(job), variation)
        if key not in self._paths:
            self._paths[key] = _find_path(job, variation)
        return self._paths[key]

    def _compare_workers(self, variation: HardwareChange) -> Ratio:
        result = self._result
        record = result.run
        assert record is not None
        breakdown = result.breakdown
        optimizer, copies = self._compare_hosts(variation)
        if (optimizer, copies) != (1, 1):  # the outer step may offload too
            added_time = (optimizer - 1) * breakdown.cpu_optimizer_s
            added_time += (copies - 1) * breakdown.host_copies_s
            return 1 + added_time / result.step_time_s
        step_share = record.compute_fraction + record.wait_fraction
        slowdown = self._compare_links(variation)
        ratio = step_share * self._compare_ops(variation) + (1 - step_share) * slowdown
        # An exchange that overlaps the local steps sets the pace once it takes longer than they do.
        busy_share = sum(stats.alone_s for stats in record.messages) / result.step_time_s
        return max(ratio, min(busy_share, 1.0) * slowdown) if slowdown > 1 else ratio

    def _compare_rl_step(self, variation: HardwareChange) -> Ratio:
        record = self._result.rollout
        assert record is not None
        step = record.step
        sync = record.weight_sync
        optimizer, copies = self._compare_hosts(variation)
        if (optimizer, copies) == (1, 1):
            growth = self._compare_ops(variation) - 1
            added_times = {
                "logprob": growth * step.times["logprob"],
                "update": growth * step.times["update"],
                "weight_sync": (self._compare_links(variation) - 1) * sync.communication_time,
            }
        else:  # each phase offloads other tensors
            waits = record.trainer.host_waits
            added_times = {
                "logprob": (copies - 1) * waits.scoring_copies,
                "update": (copies - 1) * waits.update_copies + (optimizer - 1) * waits.optimizer,
                "weight_sync": (copies - 1) * sync.offload_time,
            }
        factors = {
            phase: 1 + added_times[phase] / time
            for phase, time in step.times.items()
            if time and added_times.get(phase)
        }
        return step.scale(factors).step_time / step.step_time

    def _compare_hosts(self, variation: HardwareChange) -> tuple[Ratio, Ratio]:
        """Return the factors on the times of the CPU optimizer and of copies to the host."""
        old = self._hardware.profile.components
        new = variation.apply(self._hardware).profile.components
        return new.cpu_optimizer / old.cpu_optimizer, new.host_copy / old.host_copy

    def _compare_links(self, variation: HardwareChange) -> Ratio:
        """Return the factor on the time per byte between any two GPUs of the job."""
        return self._find_rate(self._hardware) / self._find_rate(variation.apply(self._hardware))

    def _find_rate(self, hardware: Hardware) -> BytesPerSecond:
        cluster, profile = hardware
        sites = self._plan.cluster.sites
        long_rate = self._plan.synchronization.bandwidth or (sites.bandwidth if sites else inf)
        if cluster.num_nodes == 1:
            return min(nic_bandwidth(cluster.fabric, profile), long_rate) or inf
        return min(node_bandwidth(cluster, profile), long_rate)


def _compare_paths(base: _Path, path: _Path, overlap_slowdown: Ratio) -> Ratio:
    added_time = path.time - base.time
    added_message_time = path.message_time - base.message_time
    # Messages that stay hidden still slow the kernels that they overlap.
    hidden_time = added_message_time - added_time
    if hidden_time * added_message_time > 0:
        added_time += hidden_time * overlap_slowdown / (1 + overlap_slowdown)
    return 1 + added_time / base.time


@dataclass(frozen=True, slots=True)
class _JobKey:
    """What decides the timings of a job on a switch."""

    workload: Workload
    cost_model: IdentityKey
    job: Job = field(compare=False)


def _find_path(job: Job, variation: HardwareChange | None) -> _Path:
    key = _JobKey(job.workload, IdentityKey(job.cost_model), job)
    # The cache would keep a topology graph or a huge workload alive.
    is_cached = (
        not (job.routed or job.cost_models) and len(job.workload.op_table.ranks) <= _MAX_CACHED_OPS
    )
    return (_time_path if is_cached else _time_path.__wrapped__)(key, variation)


@lru_cache(maxsize=128)  # plans that differ only in their global batch have the same short steps
def _time_path(key: _JobKey, variation: HardwareChange | None) -> _Path:
    job = key.job
    graph = build_op_graph(job.workload, _retime(job, variation) if variation else job.timings)
    is_message = get_workload_order(job.workload).is_message
    message_time = sum(compress(graph.device_time, is_message)) / len(graph.ops_by_rank)
    return _Path(step_time(job, compute_longest_path(graph)), message_time)


def _retime(job: Job, variation: HardwareChange) -> dict[KernelSequence, OpTiming]:
    """Return a job's timings under a variation."""
    if not (job.routed or job.cost_models):
        varied = _vary_cost_model(job.cost_model, variation)
        timings = estimate_timings(varied, job.workload)
        if varied.servers:
            return share_server_links(varied.servers, job.workload, None, timings)
        return timings
    varied_models: dict[int, CostModel] = {}
    timings = dict(job.timings)
    changes_kernels = variation.changes_kernels
    for sequence, timing in job.timings.items():
        if not (changes_kernels or timing.comm_time or timing.flight_time):
            continue
        model = job.cost_models[sequence][0] if job.cost_models else job.cost_model
        if id(model) not in varied_models:
            varied_models[id(model)] = _vary_cost_model(model, variation)
        new = varied_models[id(model)].sequence_timing(sequence)
        timings[sequence] = _move(timing, model.sequence_timing(sequence), new)
    return timings


def _vary_cost_model(model: CostModel, variation: HardwareChange) -> CostModel:
    cluster, profile = variation.apply(Hardware(model.cluster, model.profile))
    if not variation.changes_links:
        return model.with_kernels(profile)
    exchange = model.servers
    if exchange is not None:
        hardware = variation.apply(Hardware(exchange.servers.cluster, exchange.servers.profile))
        exchange = replace(exchange, servers=replace(exchange.servers, **hardware._asdict()))
    if variation.changes_kernels:
        return replace(model, cluster=cluster, profile=profile, servers=exchange)
    return model.with_links(cluster, profile, exchange)


def _move(timing: OpTiming, old: OpTiming, new: OpTiming) -> OpTiming:
    """Change the timing of routed messages or of unequal GPUs as their closed form has changed."""
    stretch = timing.comm_time / old.comm_time if old.comm_time else 1.0
    device_change = new.device_time - old.device_time
    launch_change = new.end_if_idle - old.end_if_idle - device_change
    return replace(
        timing,
        device_time=timing.device_time + stretch * device_change,
        end_if_idle=timing.end_if_idle + stretch * device_change + launch_change,
        host_time=timing.host_time + new.host_time - old.host_time,
    )
