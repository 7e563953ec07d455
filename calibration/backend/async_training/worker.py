"""A worker of an asynchronous scheme, which trains locally and exchanges parameters."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import cycle
from math import ceil
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from typing_extensions import override

from rehearsal.calibration.backend.async_training.ad_psgd import AdPsgdExchange
from rehearsal.calibration.backend.async_training.bucket_exchange import BucketExchange
from rehearsal.calibration.backend.async_training.checkpoint import (
    TrainingCheckpoint,
    save_checkpoint,
)
from rehearsal.calibration.backend.async_training.decentralized_easgd import (
    DecentralizedElasticAveraging,
)
from rehearsal.calibration.backend.async_training.flat_parameters import (
    ParameterExchange,
    restore_parameters,
)
from rehearsal.calibration.backend.async_training.hogwild import SharedWeights
from rehearsal.calibration.backend.async_training.layerwise_averaging import LayerwiseAverager
from rehearsal.calibration.backend.async_training.local_sgd import PeriodicAverager
from rehearsal.calibration.backend.async_training.multi_device_client import (
    ModelParallelClient,
)
from rehearsal.calibration.backend.async_training.optimizer_state import (
    OptimizersWithParameters,
    flatten_optimizer_state,
    load_optimizer_state,
)
from rehearsal.calibration.backend.async_training.parameter_server import server_optimizer_name
from rehearsal.calibration.backend.async_training.parameter_server_client import (
    ParameterServerClient,
)
from rehearsal.calibration.backend.async_training.scheme_registry import (
    SERVER_SCHEMES,
    build_peer_exchange,
)
from rehearsal.calibration.backend.async_training.shard_ownership import (
    OwnedParameters,
    WorkerGroups,
)
from rehearsal.calibration.backend.async_training.step_timing import stagger_start
from rehearsal.calibration.backend.async_training.worker_exchanges import ServerWorker
from rehearsal.calibration.backend.async_training.worker_plans import (
    devices_per_worker,
    has_model_parallel_workers,
    with_fixed_period,
)
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.measuring.dispatch_recorder import (
    Recorder,
    RecordingSender,
    get_storage,
)
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.calibration.backend.private_api.torch_api import tree_leaves
from rehearsal.calibration.backend.timed.clock import sleep_until
from rehearsal.calibration.backend.training.batches import get_local_batch
from rehearsal.calibration.backend.training.local_model import gather_full_parameters, get_layers
from rehearsal.calibration.backend.training.mixed_precision import (
    MixedPrecisionOptimizer,
    optimizer_tensors,
)
from rehearsal.calibration.backend.training.trainer import Trainer
from rehearsal.calibration.backend.training.training_task import (
    RankReport,
    StepProfile,
    TrainingTask,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Seconds, parse_quantity

_MAX_PRELOADED_BYTES = parse_quantity("64 MiB", "B")
_PROGRESS_INTERVAL: Seconds = 10.0

_OverlappedExchange = PeriodicAverager | LayerwiseAverager | DecentralizedElasticAveraging
_ClosableExchange = AdPsgdExchange | LayerwiseAverager | DecentralizedElasticAveraging


class AsyncWorker(Trainer):
    """One worker's model, optimizer, data and parameter exchange.

    A period (`cycle_steps` local steps and their exchanges) is run and timed as a unit.

    Fields:
        global_task: The task with the plan of all workers.
        exchanged_parameters: The parameters that this device sends and receives.
        start_step: Steps completed before this run, if it was resumed.
        steps_done: Steps completed so far, including `start_step`.
    """

    def __init__(  # noqa: PLR0913 - one argument per kind of connection
        self,
        task: TrainingTask,
        global_plan: ResolvedPlan,
        group_pair: tuple[ProcessGroups, ProcessGroups],
        client: ParameterServerClient | None,
        thread_group: dist.ProcessGroup | None = None,
        *,
        progress: Callable[[str], None] = lambda _: None,
        worker_groups: WorkerGroups | None = None,
    ) -> None:
        """Build the worker's model and optimizer, and connect it to its servers or peers.

        Args:
            task: The task with this worker's local plan.
            group_pair: The groups across all workers, and those within this worker.
            client: None if the scheme has no servers.
            thread_group: This worker's threads or devices. Defaults to all processes.
            progress: Heartbeat callback, called while the model is built and within a period.
            worker_groups: Set only if the worker's devices exchange different parameters.
        """
        global_groups, local_groups = group_pair
        self._num_devices = devices_per_worker(global_plan)
        self._worker_index = global_groups.dp_rank // self._num_devices
        if task.periods:
            period = task.periods[self._worker_index]
            global_plan = with_fixed_period(global_plan, period)
        super().__init__(task, local_groups, None, progress)
        if task.resume_checkpoint is not None:
            restore_parameters(task.resume_checkpoint, self.parameters)
        self.start_step = task.resume_checkpoint.steps if task.resume_checkpoint else 0
        self.steps_done = self.start_step
        self._global_groups = global_groups
        self.global_task = replace(task, plan=global_plan)
        self._period: float = global_plan.synchronization.cycle_steps
        self.client = client
        self._step_deadline = 0.0
        self._progress = progress
        self._next_progress_time = time.monotonic() + _PROGRESS_INTERVAL
        for optimizer in self.local_optimizers():
            if isinstance(optimizer, MixedPrecisionOptimizer):
                optimizer.reload_changed_weights = True
            optimizer.register_step_pre_hook(self._sleep_until_deadline)
        self._shared_weights = self._share_weights(thread_group)
        sync = global_plan.synchronization
        parameters = self._select_exchanged_parameters(worker_groups)
        self.exchanged_parameters = parameters
        stage = self.local_model.stages[0]
        # The rank that this device would have if all workers formed one mesh.
        stage_size = local_groups.ranks_per_stage
        batch_rank = self._worker_index * stage_size + local_groups.rank % stage_size
        if sync.threads:  # each thread is a mesh of one, but has its own samples
            batch_rank = global_groups.rank
        self._batch_position = ProcessGroups(
            global_plan.parallelism.parallel_dims, batch_rank, task.device
        )
        self._averaging_transport = None
        if task.all_reduce_specs or sync.is_function:
            self._averaging_transport = GradientTransport(task.all_reduce_specs, global_groups)
            self._transports.append(self._averaging_transport)
        self._exchange: ParameterExchange
        if client is not None:
            build_exchange = SERVER_SCHEMES[sync.scheme].build_exchange
            if task.push_buckets:
                build_exchange = partial(
                    BucketExchange, task=task, get_step_end=lambda: self._step_deadline
                )
            self._exchange = build_exchange(
                ServerWorker(global_plan, stage.chunk, parameters, client)
            )
        elif sync.by_layer and global_groups.has_group("data"):
            self._exchange = LayerwiseAverager(
                sync,
                get_layers(stage.chunk),
                ReplicaGroup(global_groups.group("data"), self._averaging_transport),
                self._unsharded_optimizer,
                self.plan.num_microbatches,
            )
        else:
            self._exchange = build_peer_exchange(
                global_plan,
                parameters,
                global_groups,
                task.seed,
                transport=self._averaging_transport,
                worker_groups=worker_groups,
            )
        if task.resume_checkpoint is not None:
            for optimizer_name, optimizers in self._optimizers_by_name().items():
                load_optimizer_state(
                    optimizers, task.resume_checkpoint.optimizer_states.get(optimizer_name, {})
                )
        self._has_started = False
        self._target_step_times = cycle(
            task.target_step_times[self._worker_index] if task.target_step_times else (0.0,)
        )

    @property
    def _unsharded_optimizer(self) -> torch.optim.Optimizer:
        """The optimizer of all local parameters, for features that exclude ZeRO-1."""
        assert isinstance(self.optimizer, torch.optim.Optimizer), "rejected with ZeRO-1"
        return self.optimizer

    def _select_exchanged_parameters(
        self, worker_groups: WorkerGroups | None
    ) -> list[nn.Parameter]:
        has_owners = self.task.recording or has_model_parallel_workers(self.global_task.plan)
        if worker_groups is None or not has_owners:
            return list(self.parameters.values())
        owned = OwnedParameters(self.parameters, self.local_model.model, worker_groups)
        if isinstance(self.client, ModelParallelClient):
            self.client.announce_indices(owned.global_indices())
        return owned

    @override
    def barrier(self) -> None:
        """Wait for the other workers on the first call only; later they run independently."""
        if not self._has_started and self.client is not None:
            self.client.barrier()
        elif not self._has_started and self._global_groups.has_group("data"):
            dist.barrier(self._global_groups.group("data"))
        if not self._has_started and self.task.target_step_times:
            stagger_start(self.global_task, self._worker_index)
        self._has_started = True

    @override
    def profile_step(self, step_index: int) -> StepProfile:
        """Profile a period, whose pushes add nothing to the measured staleness."""
        if self.client is not None:
            self.client.stop_counting()
        return super().profile_step(step_index)

    @override
    def step(self, inputs: Any, targets: Any) -> None:
        """Run one training step; under `--compute timed`, sleep out its predicted duration."""
        if time.monotonic() > self._next_progress_time:  # a period can take many minutes
            self._next_progress_time = time.monotonic() + _PROGRESS_INTERVAL
            self._progress(f"local step {self.steps_done}")
        self._step_deadline = time.monotonic() + next(self._target_step_times)
        super().step(inputs, targets)

    @override
    def _uses_loss_scaling(self) -> bool:
        """Disable loss scaling, because servers and peers would read scaled gradients."""
        return False

    def _sleep_until_deadline(self, *_: Any) -> None:
        """Delay the optimizer step until the step's predicted compute time has passed."""
        sleep_until(self._step_deadline)

    @override
    def recording_senders(self) -> list[RecordingSender]:
        """Return the objects that report their own sends to a `Recorder`, including AD-PSGD."""
        background_senders = [self._exchange] if isinstance(self._exchange, AdPsgdExchange) else []
        return [*super().recording_senders(), *background_senders]

    @override
    def model_state_tensors(self) -> list[Any]:
        """Add the global weights and the momentum of the outer step."""
        outer = getattr(self._exchange, "outer_optimizers", ())
        return [*super().model_state_tensors(), *(optimizer_tensors(each) for each, _ in outer)]

    @override
    def _wait_pending(self) -> None:
        if self.client is not None:
            self.client.wait_pending()
        if isinstance(self._exchange, _OverlappedExchange):
            self._exchange.wait_pending()

    @override
    def close(self) -> None:
        """Save a checkpoint, and disconnect from the servers or neighbours."""
        if isinstance(self._exchange, _ClosableExchange):
            self._exchange.close()
        if self._shared_weights is not None:
            self._shared_weights.close()
        super().close()
        self._save_checkpoint()
        if self.client is not None:
            self.client.close()

    @override
    def prepare_step(self, step_index: int) -> Callable[[], None]:
        """Checkpoint if due, and return a function that runs the next period of local steps."""
        self.maybe_save_checkpoint(step_index)
        steps = range(self.steps_done, self.steps_done + ceil(self._period))
        return partial(self._run_period, self._preload_batches(steps))

    def _preload_batches(self, steps: range) -> dict[int, tuple[Any, Any] | None]:
        """Load a period's batches before it is timed, as far as a limit on their memory allows.

        Later steps repeat the last synthetic batch. With data on disk, they load their own.
        """
        batch_by_step: dict[int, tuple[Any, Any] | None] = {}
        batch = None
        num_bytes = 0
        for step in steps:
            if num_bytes < _MAX_PRELOADED_BYTES:
                batch = self._load_batch(step)
                num_bytes += sum(get_storage(tensor).nbytes() for tensor in tree_leaves(batch))
            elif self.global_task.samples is not None:
                batch = None
            batch_by_step[step] = batch
        return batch_by_step

    def _load_batch(self, step: int) -> tuple[Any, Any]:
        # All workers have equal batches, so this one's shares can stand for those of the others.
        own_shares = self.plan.microbatches_per_replica
        shares = own_shares * (self.global_task.plan.parallelism.data // len(own_shares))
        position = self._batch_position
        return get_local_batch(self.global_task, self.local_model, position, step, shares)

    def _run_period(self, batch_by_step: dict[int, tuple[Any, Any] | None]) -> None:
        for step, batch in batch_by_step.items():
            inputs, targets = batch or self._load_batch(step)
            with self._shared_weights.step_context() if self._shared_weights else nullcontext():
                self.step(inputs, targets)
            self.steps_done = step + 1
            self._exchange(self.steps_done - self.start_step)

    def maybe_save_checkpoint(self, period_index: int) -> None:
        """Save a checkpoint before a period of local steps, if it is this worker's turn."""
        num_workers = self._global_groups.group_size("data") // self._num_devices
        if period_index and period_index % num_workers == self._worker_index:
            self._save_checkpoint()

    def _save_checkpoint(self) -> None:
        """Save parameters and optimizer state, if there is a checkpoint path."""
        if self.task.checkpoint_path is None or self._global_groups.rank % self._num_devices:
            return  # only a worker's first device saves
        if isinstance(self._exchange, LayerwiseAverager):
            # Apply the averages in flight, so that the checkpoint includes them.
            self._exchange.close()
        weights = gather_full_parameters(self.local_model, self.groups)
        optimizer_states = {}
        if self.client is not None:
            optimizer_name = server_optimizer_name(self.global_task.plan)
            optimizer_states[optimizer_name] = self.client.fetch_optimizer_state()
        for optimizer_name, optimizers in self._optimizers_by_name().items():
            # The servers may have saved state under the same name; keep it if there is no local
            # one.
            optimizer_states[optimizer_name] = flatten_optimizer_state(
                optimizers
            ) or optimizer_states.get(optimizer_name, {})
        checkpoint = TrainingCheckpoint(self.steps_done, weights, optimizer_states)
        save_checkpoint(self.task.checkpoint_path, checkpoint)

    def _optimizers_by_name(self) -> dict[str, OptimizersWithParameters]:
        """Return this worker's optimizers and parameters, by name in checkpoints."""
        local_optimizers = [(self._unsharded_optimizer, list(self.parameters.values()))]
        optimizers_by_name: dict[str, OptimizersWithParameters] = {
            self.plan.training.optimizer: local_optimizers
        }
        if isinstance(self._exchange, PeriodicAverager | LayerwiseAverager):
            optimizers_by_name["outer"] = self._exchange.outer_optimizers
        return optimizers_by_name

    @override
    def build_report(self, recorder: Recorder, times: tuple[Seconds, ...]) -> RankReport:
        """Build the report: times and FLOPs per step, and communication per period."""
        step_times = tuple(period_time / self._period for period_time in times)
        report = super().build_report(recorder, step_times)
        return replace(report, flop=report.flop / self._period, period=self._period)

    def _share_weights(self, thread_group: dist.ProcessGroup | None) -> SharedWeights | None:
        """Move the weights to shared memory, if the scheme has threads.

        The learning rate is divided among a worker's threads, so that together they move as far as
        one step of the worker would.
        """
        sync = self.global_task.plan.synchronization
        if not sync.has_threads:
            return None
        for param_group in self._unsharded_optimizer.param_groups:
            param_group["lr"] /= self._num_devices
        parameters = list(self.parameters.values())
        return SharedWeights(sync.writes, parameters, self._unsharded_optimizer, thread_group)
