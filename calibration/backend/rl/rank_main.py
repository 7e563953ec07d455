"""The RL loop of one rank, which trains, generates, or does both in turn.

The trainer has the lowest ranks. The batch of step j is submitted once the generators hold weights
of version j - `max_staleness`. Samples and the request for a weight sync pass through the
rendezvous store, which a generator can poll between two tokens.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace

import torch
import torch.distributed as dist

from rehearsal.calibration.backend.communication.process_groups import (
    create_process_groups,
)
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.private_api.torch_api import get_default_store
from rehearsal.calibration.backend.processes.rank_environment import describe_environment
from rehearsal.calibration.backend.processes.rank_loop import RankContext, new_group
from rehearsal.calibration.backend.rl.generation import Generator, Sample, TimedGenerator
from rehearsal.calibration.backend.rl.policy import Policy
from rehearsal.calibration.backend.rl.task import RolloutReport, RolloutTask, sync_axis
from rehearsal.calibration.backend.rl.weight_sync import WeightGatherer, compute_checksums
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES, gather_full_parameters
from rehearsal.calibration.backend.training.trainer import select_device
from rehearsal.calibration.backend.training.training_task import RankReport
from rehearsal.calibration.devices import get_device
from rehearsal.simulator.engines.rollout_schemes import TrainerTimes
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.units import Bytes, Seconds

_NUM_DDP_WARMUP_STEPS = 2  # DDP rebuilds its buckets in the second step
_POLL_INTERVAL: Seconds = 0.01


def train_rl(task: RolloutTask, rank_context: RankContext) -> RolloutReport:
    """Run a few RL steps on this rank and return its report."""
    select_device(task.update, rank_context, rank_context.world_size)
    with get_device(task.update.device).tf32(enabled=task.plan.training.precision == "tf32"):
        return _Rank(task, rank_context).run()


class _Rank:
    """A rank's policy shard, its generator, or both, and what it has measured."""

    def __init__(self, task: RolloutTask, context: RankContext) -> None:
        self._task = task
        self._context = context
        self._rollout = get_rollout(task.plan)
        self._device = get_device(task.update.device)
        self._dtype = TORCH_DTYPES[task.plan.training.precision]
        parallelism = task.update.plan.parallelism
        groups = create_process_groups(parallelism, context.rank, task.update.device)
        self._sync_group = new_group()
        groups.axis_by_group_name[self._sync_group.group_name] = sync_axis("generators")
        self._recorder = Recorder(groups.axis_by_group_name)
        store = get_default_store()
        self._store = dist.PrefixStore("rollout", store)

        # The lowest ranks train and the highest generate. Without `rollout.gpus`, all do both.
        self._policy = self._gatherer = self._generator = None
        if context.rank < task.plan.world_size:
            self._policy = Policy(task, groups, context.report_progress)
            self._gatherer = WeightGatherer(self._policy.trainer, task.num_buckets)
        self._num_generators = self._rollout.gpus or context.world_size
        self._generator_index = context.rank - (context.world_size - self._num_generators)
        if self._generator_index >= 0:
            generator_class = TimedGenerator if task.target_times else Generator
            self._generator = generator_class(task, self._generator_index, self._num_generators)
        self._times: dict[str, list[Seconds]] = {
            phase: [] for phase in (*TrainerTimes._fields, "generation", "step")
        }
        self._staleness: list[Counter[int]] = []
        self._logprob_gaps: list[float] = []
        self._update_peak: Bytes | None = None

    def run(self) -> RolloutReport:
        """Run all steps, and record the collectives of the last."""
        task = self._task
        generator = self._generator
        max_staleness = self._rollout.max_staleness
        self._barrier("start")
        self._sync_weights()  # the trainer may have initialized them in a wider dtype
        if generator is not None:
            for step in range(max_staleness):
                generator.submit(step)
        for step in range(task.num_steps):
            self._context.report_progress(f"RL step {step}")
            is_last = step == task.num_steps - 1
            with self._time("step"):
                if generator is not None:
                    generator.version = step
                    generator.submit(step + max_staleness)
                    self._generate(generator, step)
                if self._policy is not None:
                    self._train(self._policy, step, is_last=is_last)
                self._barrier(f"step {step}")
                with self._time("weight_sync"), self._recorder if is_last else nullcontext():
                    self._sync_weights()
        return self._build_report()

    def _generate(self, generator: Generator, step: int) -> None:
        """Generate until the submitted batches are complete, or an in-flight update is due."""
        with self._time("generation"):
            while not generator.is_idle:
                if self._rollout.has_in_flight_updates and self._store.check([f"trained/{step}"]):
                    return
                self._context.report_progress(f"generation in RL step {step}")
                for batch, samples in generator.advance().items():
                    self._store.set(f"samples/{batch}/{self._generator_index}", json.dumps(samples))

    def _train(self, policy: Policy, step: int, *, is_last: bool) -> None:
        """Wait for a step's samples and train on them.

        Under `--compute timed`, only the last step computes, so that its collectives are recorded.
        """
        # Each generator publishes its share of the batch in the store.
        keys = [f"samples/{step}/{index}" for index in range(self._num_generators)]
        self._wait_for(keys)
        samples = [Sample(*row) for key in keys for row in json.loads(self._store.get(key))]
        self._staleness.append(Counter(step - sample.version for sample in samples))
        is_timed = self._task.target_times is not None
        with self._time("logprob"):
            if is_last or not is_timed:
                batch = policy.build_batch(samples)
                policy.fill_logprobs(*batch)
        # The trainer's and the generators' log-probabilities compare only for the same weights.
        if not is_timed and set(self._staleness[-1]) == {0}:
            self._logprob_gaps.append(policy.measure_logprob_gap(batch[1]))
        with self._time("update"):
            if is_last:
                if is_timed:  # no earlier step has run an update, so DDP is not warmed up
                    for _ in range(_NUM_DDP_WARMUP_STEPS):
                        policy.update(*batch)
                self._recorder.track_tensors(policy.trainer.model_state_tensors())
                self._device.reset_peak_memory()
                with self._recorder, self._recorder.track_resizes():
                    policy.update(*batch)
                self._update_peak = self._device.peak_memory()
            elif not is_timed:
                policy.update(*batch)
        if self._context.rank == 0:
            self._store.set(f"trained/{step}", "1")

    def _barrier(self, name: str) -> None:
        self._store.set(f"{name}/{self._context.rank}", "1")
        self._wait_for([f"{name}/{rank}" for rank in range(self._context.world_size)])

    def _wait_for(self, keys: list[str]) -> None:
        """Wait for a whole phase of other ranks, which may outlast the timeout of a collective."""
        while not self._store.check(keys):
            self._context.report_progress("a wait for other ranks")
            time.sleep(_POLL_INTERVAL)

    def _sync_weights(self) -> None:
        if self._gatherer is not None:
            weights = self._gatherer.gather()
        else:
            assert self._generator is not None
            size = sum(weight.numel() for weight in self._generator.weights.values())
            weights = torch.empty(size, dtype=self._dtype, device=self._task.update.device)
        if self._rollout.gpus:  # colocated generators have the weights already
            for bucket in weights.tensor_split(self._task.num_buckets):
                dist.broadcast(bucket, 0, self._sync_group)
        if self._generator is not None:
            self._generator.load_weights(weights)

    @contextmanager
    def _time(self, phase: str) -> Iterator[None]:
        """Time a phase, and pad it by sleeping if it has a target time."""
        start = time.perf_counter()
        yield
        self._device.synchronize()
        target_time = getattr(self._task.target_times, phase, 0.0)
        time.sleep(max(start + target_time - time.perf_counter(), 0.0))
        self._times[phase].append(time.perf_counter() - start)

    def _build_report(self) -> RolloutReport:
        times = self._times
        recorder = self._recorder
        allocated_peak = self._update_peak
        if allocated_peak and self._generator is not None:
            # A production engine releases its weights while the trainer runs.
            allocated_peak -= self._generator.weight_bytes
        report = RolloutReport(
            rank_report=RankReport(
                comm_stats=recorder.comm_stats,
                flop=0,
                parameters=0,
                memory_peak=recorder.peak_bytes,
                times=tuple(times["step"]),
                allocated_peak=allocated_peak,
                environment=describe_environment(self._device),
            ),
            generation_times=times["generation"],
        )
        has_values = not self._device.is_mock()
        if self._generator is not None and has_values:
            checksums = compute_checksums(self._generator.weights, self._dtype)
            report = replace(report, generator_checksums=checksums)
        if self._policy is None:
            return report
        trainer = self._policy.trainer
        # This gathers tensor by tensor, and shares no code with the weight sync that it checks.
        weights = gather_full_parameters(trainer.local_model, trainer.groups) if has_values else {}
        return replace(
            report,
            rank_report=replace(report.rank_report, losses=tuple(trainer.losses)),
            trainer_times=list(map(TrainerTimes, *(times[name] for name in TrainerTimes._fields))),
            staleness=self._staleness,
            trainer_checksums=compute_checksums(weights, self._dtype),
            logprob_gap=max(self._logprob_gaps, default=None) if has_values else None,
        )
