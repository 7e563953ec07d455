"""Train on one rank: warm up, record one step's collectives, and time the other steps."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor.parallel import loss_parallel

from rehearsal.calibration.backend.communication.process_groups import (
    ProcessGroups,
    create_process_groups,
)
from rehearsal.calibration.backend.errors import NO_GPU_KERNELS, UnrunnableError
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder, RecordingSender
from rehearsal.calibration.backend.measuring.step_profiler import lacks_gpu_kernels, profile_step
from rehearsal.calibration.backend.parallelism.column_parallel_dense import (
    LossFn,
    SampleSliceRunner,
)
from rehearsal.calibration.backend.parallelism.gradient_reduction import (
    compute_gradient_norm,
    to_local_tensor,
)
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.calibration.backend.parallelism.zero import (
    ChainedOptimizer,
    Zero2Optimizer,
    build_zero1_optimizer,
)
from rehearsal.calibration.backend.parameter_servers.hierarchical_push_pull import ServerGroups
from rehearsal.calibration.backend.parameter_servers.host import HostProcess
from rehearsal.calibration.backend.parameter_servers.worker import ParameterServerWorker
from rehearsal.calibration.backend.plan_support.attention_choice import find_attention_kernel
from rehearsal.calibration.backend.private_api.torch_api import tree_leaves
from rehearsal.calibration.backend.processes.rank_environment import describe_environment
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.timelines.activity_log import (
    log_gradient_sync,
    log_passes_end,
    log_period,
    log_step,
    watch_gradients,
)
from rehearsal.calibration.backend.training.batches import get_local_batch
from rehearsal.calibration.backend.training.chunked_loss import build_chunked_loss
from rehearsal.calibration.backend.training.fixed_point import (
    FIXED_POINT_DTYPES,
    FixedPointFormat,
    build_fixed_point_format,
    register_activation_rounding,
    register_update_rounding,
)
from rehearsal.calibration.backend.training.forward_backward import build_forward_backward_fn
from rehearsal.calibration.backend.training.gradient_sync import (
    GradientReducer,
    has_sharded_gradients,
)
from rehearsal.calibration.backend.training.local_model import (
    attach_reference,
    build_local_model,
    build_loss_fn,
    gather_full_parameters,
    get_layers,
    grad_norm_parameter_ids,
)
from rehearsal.calibration.backend.training.mixed_precision import LossScaler, optimizer_tensors
from rehearsal.calibration.backend.training.optimizers import (
    get_optimizer_class_and_kwargs,
    make_optimizer,
)
from rehearsal.calibration.backend.training.training_task import (
    RankReport,
    StepProfile,
    TrainingTask,
)
from rehearsal.calibration.devices import Device, get_device
from rehearsal.calibration.environment import reduce_timing_noise
from rehearsal.simulator.planning.model_setup.layer_settings import first_neuron_split_rule
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.units import Seconds


def train(task: TrainingTask, rank_context: RankContext) -> RankReport:
    """Run a few training steps on this rank and return its report."""
    select_device(task, rank_context, task.plan.world_size)
    return measure_steps(build_trainer(task, rank_context), task, rank_context)


def select_device(task: TrainingTask, rank_context: RankContext, num_workers: int) -> None:
    """Set this rank's device; ranks from `num_workers` on are CPU parameter servers."""
    if rank_context.rank < num_workers:
        device = get_device(task.device)
        device.set_device(rank_context.device_index)
        if task.checkpoint_path and device.is_mock():
            raise UnrunnableError("--checkpoint: the mock GPU has no weights to save")
    if task.device == "cpu":
        reduce_timing_noise()  # same conditions as during calibration


def measure_steps(
    trainer: Trainer | HostProcess, task: TrainingTask, rank_context: RankContext
) -> RankReport:
    """Warm up, count one step's collectives, time and profile steps; return the report."""
    device = get_device("cpu" if isinstance(trainer, HostProcess) else task.device)
    with device.tf32(enabled=task.plan.training.precision == "tf32"):
        for step_index in range(task.warm_up):
            rank_context.report_progress(f"warm-up step {step_index}")
            trainer.prepare_step(step_index)()
        rank_context.report_progress("the recorded step")
        recorder = trainer.record_step(task.warm_up)
        device.reset_peak_memory()
        step_times = []
        for step_index in range(task.warm_up + 1, task.warm_up + 1 + task.steps):
            rank_context.report_progress(f"step {step_index}")
            run_step = trainer.prepare_step(step_index)
            device.synchronize()  # the barrier is Gloo's, and does not wait for a GPU
            trainer.barrier()
            with log_period():
                step_times.append(device.measure_time(run_step))
        observations: dict[str, Any] = {
            "allocated_peak": device.peak_memory(),
            "reserved_peak": device.peak_reserved_memory(),
            "environment": _describe_environment(trainer, task, device),
        }
        if task.is_profiled:
            # The profiler can crash a process, so the timed steps leave it first.
            report = replace(trainer.build_report(recorder, tuple(step_times)), **observations)
            rank_context.publish((rank_context.rank, report))
            rank_context.report_progress("the profiled step")
            profile = trainer.profile_step(task.warm_up + 1 + task.steps)
            if lacks_gpu_kernels(profile.spans, device):
                observations["profile_failure"] = NO_GPU_KERNELS
            else:
                observations |= profile._asdict()
    rank_context.report_progress("the end")
    trainer.close()
    if task.return_parameters and isinstance(trainer, Trainer):
        parameters = gather_full_parameters(trainer.local_model, trainer.groups)
        observations["trained_parameters"] = parameters
    return replace(trainer.build_report(recorder, tuple(step_times)), **observations)


def _describe_environment(trainer: object, task: TrainingTask, device: Device) -> dict[str, str]:
    environment = describe_environment(device)
    if isinstance(trainer, Trainer) and (kernel := find_attention_kernel(task.plan, task.device)):
        environment["attention"] = kernel
    return environment


def build_trainer(task: TrainingTask, rank_context: RankContext) -> Trainer | HostProcess:
    """Build a worker's `Trainer`, or the host process of a parameter server."""
    plan = task.plan
    groups = create_process_groups(plan.parallelism, rank_context.rank, task.device)
    if not plan.data_parallel.uses_servers:
        return Trainer(task, groups, None, rank_context.report_progress)
    server_groups = ServerGroups(groups.create_transport_group(), groups.create_transport_group())
    if plan.synchronization.sum_on == "device":
        groups.create_device_transport_group(plan.world_size)
    if rank_context.rank >= plan.world_size:
        return HostProcess(task, rank_context.rank, groups, server_groups)
    return Trainer(task, groups, server_groups, rank_context.report_progress)


class Trainer:
    """Runs training steps on one rank's shard of the model."""

    def __init__(
        self,
        task: TrainingTask,
        groups: ProcessGroups,
        server_groups: ServerGroups | None,
        progress: Callable[[str], None] = lambda _: None,
        loss_fn: LossFn | None = None,
    ) -> None:
        """Build this rank's part of the model and its optimizer.

        Args:
            server_groups: Groups for parameter-server messages, if there are servers.
            progress: Heartbeat callback, called while the model is built.
            loss_fn: Replaces the plan's loss.
        """
        plan = task.plan
        self.task = task
        self.plan = plan
        self.groups = groups

        # A transport runs the predicted all-reduce algorithm. Under HSDP it also replaces FSDP's
        # all-reduce, so FSDP's own replica group holds only this rank.
        self.transport = None
        if task.all_reduce_specs:
            self.transport = GradientTransport(task.all_reduce_specs, groups)
            if groups.has_group("replicate"):
                groups.create_groups(["self"])
        self._transports = [self.transport] if self.transport else []

        # Build this rank's stages and their loss.
        self.local_model = build_local_model(task, groups, self.transport, progress)
        self._reference_weights = attach_reference(task, self.local_model, groups, progress)
        self.loss_fn = loss_fn or build_loss_fn(self.local_model.model, plan, self.groups)
        if (shape := plan.built_model.shape) and shape.loss_chunks > 1:
            head = get_layers(self.local_model.stages[-1].chunk)[-1]
            self.loss_fn = build_chunked_loss(head, shape)
        _seed_dropout(task, groups)
        self.parameters = {
            name: parameter
            for name, parameter in self.local_model.parameters().items()
            if parameter.requires_grad
        }
        watch_gradients(self.parameters.values())

        # All ranks must agree on an overflow. If the gradient norm omits the parameters of other
        # ranks, such as their experts, that takes an all-reduce of its own.
        self.loss_scaler = LossScaler() if self._uses_loss_scaling() else None
        self._overflow_group = None
        if self.loss_scaler is not None:
            self.loss_fn = partial(_scaled_loss, self.loss_scaler, self.loss_fn)
            if plan.parallelism.expert > 1 or self.local_model.neuron_sharded_layers is not None:
                self._overflow_group = groups.create_transport_group()

        # The parameters are updated by servers, by the ZeRO-2 optimizer, or by a plain one.
        self.server_worker: ParameterServerWorker | None = None
        if server_groups is not None:
            (stage,) = self.local_model.stages
            self.server_worker = ParameterServerWorker(
                task, groups.rank, stage.chunk, server_groups, groups.device_transport_group
            )
        self._grad_norm_ids = grad_norm_parameter_ids(self.local_model, self.groups)
        self.zero2_optimizer: Zero2Optimizer | None = None
        if has_sharded_gradients(plan) and plan.parallelism.zero < 3:
            self.zero2_optimizer = Zero2Optimizer(
                task,
                self.local_model,
                groups,
                self._grad_norm_ids,
                self.loss_scaler,
                transport=self.transport,
            )
        self.optimizer = self.server_worker or self.zero2_optimizer or self._make_optimizer()

        # Connect the forward and backward passes to the reduction of gradients.
        self.sample_slice_runner = self._make_sample_slice_runner()
        rounding = (
            self._enable_fixed_point() if plan.training.precision in FIXED_POINT_DTYPES else None
        )
        self.gradient_reducer = GradientReducer(
            task, self.groups, self.local_model, self.transport, rounding
        )
        self.losses: list[float] = []
        self.loss_weight = 0
        self.grad_norm = 0.0
        self._forward_backward = build_forward_backward_fn(
            task,
            self.groups,
            self.local_model,
            self.sample_slice_runner or self.loss_fn,
            self.gradient_reducer.grad_ready_callbacks(),
            after_backward=self.zero2_optimizer.after_backward if self.zero2_optimizer else None,
        )

    def prepare_step(self, step_index: int) -> Callable[[], None]:
        """Load a step's batch and return a function that runs the step.

        Real training loads data in the background, so loading is not timed. Every rank generates
        the global batch.
        """
        batch = get_local_batch(self.task, self.local_model, self.groups, step_index)
        return partial(self.step, *batch)

    def barrier(self) -> None:
        """Wait for all ranks before a timed step."""
        dist.barrier()

    def step(self, inputs: Any, targets: Any) -> None:
        """Run one training step."""
        with log_step():
            self._train_on(inputs, targets)

    def _train_on(self, inputs: Any, targets: Any) -> None:
        is_tensor_parallel = self.plan.parallelism.tensor > 1
        if self.plan.training.set_to_none or self.plan.parallelism.zero or self.server_worker:
            self.optimizer.zero_grad()
        else:
            for optimizer in self.local_optimizers():
                optimizer.zero_grad(set_to_none=False)
        with loss_parallel() if is_tensor_parallel else nullcontext():
            losses = self._forward_backward(inputs, targets)
        self._finalize_gradients()
        self.optimizer.step()
        self.loss_weight = len(losses)
        if losses:
            loss = float(torch.stack(losses).detach().float().mean())
            self.losses.append(loss / self.loss_scaler.scale if self.loss_scaler else loss)
        # Update last: the optimizer and the reported loss need the scale of this step.
        if self.loss_scaler is not None:
            self.loss_scaler.update()

    def record_step(self, step_index: int) -> Recorder:
        """Run one step under a `Recorder` and return the recorder."""
        groups = self.groups
        recorder = Recorder(
            groups.axis_by_group_name, groups.transport_group_names, groups.server_group_names
        )
        recorder.track_tensors(self.model_state_tensors())
        senders = self.recording_senders()
        for sender in senders:
            sender.recorder = recorder
        with recorder, recorder.track_resizes():
            self.prepare_step(step_index)()
        for sender in senders:
            sender.recorder = None
        return recorder

    def local_optimizers(self) -> list[torch.optim.Optimizer]:
        """Return the optimizers that step on this rank, without ZeRO's wrappers."""
        outer_optimizer = self.zero2_optimizer.optimizer if self.zero2_optimizer else self.optimizer
        wrappers = (
            list(outer_optimizer.optimizers)
            if isinstance(outer_optimizer, ChainedOptimizer)
            else [outer_optimizer]
        )
        if self.sample_slice_runner is not None:
            wrappers.append(self.sample_slice_runner.optimizer)
        return [
            # `ZeroRedundancyOptimizer` keeps its local optimizer in `optim`.
            getattr(optimizer, "optim", optimizer)
            for optimizer in wrappers
            if isinstance(optimizer, torch.optim.Optimizer)
        ]

    def model_state_tensors(self) -> list[Any]:
        """Return the live parameters, gradients, buckets and optimizer state."""
        nested_state = [
            list(self.local_model.parameters().values()),
            self._reference_weights,
            [buckets.buffers for buckets in self.gradient_reducer.buckets_by_stage.values()],
            [optimizer_tensors(optimizer) for optimizer in self.local_optimizers()],
        ]
        tensors = [leaf for leaf in tree_leaves(nested_state) if torch.is_tensor(leaf)]
        return [*tensors, *(tensor.grad for tensor in tensors if tensor.grad is not None)]

    def recording_senders(self) -> list[RecordingSender]:
        """Return the objects whose sends bypass the dispatcher and must report to a `Recorder`."""
        return [sender for sender in (self.server_worker, self.transport) if sender is not None]

    def profile_step(self, step_index: int) -> StepProfile:
        """Run one training step under the torch profiler."""
        start_times: list[Seconds] = []
        step = self.prepare_step(step_index)

        def timed_step() -> None:
            start_times.append(time.perf_counter())
            step()
            self._wait_pending()  # the profiler crashes if it stops while a send is in flight

        profile = profile_step(timed_step, self.barrier, get_device(self.task.device))
        transport_spans = (each.spans_since(start_times[0]) for each in self._transports)
        return profile._replace(spans=sum(transport_spans, profile.spans))

    def _wait_pending(self) -> None:
        """Wait for the messages that outlast a step."""

    def close(self) -> None:
        """Finish the messages in flight, stop the custom all-reduces, and update the parameters."""
        self._wait_pending()
        for transport in self._transports:
            transport.close()
        for optimizer in (self.server_worker, self.zero2_optimizer):
            if optimizer is not None:
                optimizer.sync_parameters()

    def build_report(self, recorder: Recorder, times: tuple[float, ...]) -> RankReport:
        """Collect this rank's communication, FLOPs, memory, step times and losses in a report."""
        num_parameters = sum(
            to_local_tensor(parameter).numel() for parameter in self.parameters.values()
        )
        return RankReport(
            comm_stats=recorder.comm_stats,
            transport_bytes=recorder.transport_bytes,
            flop=recorder.flop,
            parameters=num_parameters,
            memory_peak=recorder.peak_bytes,
            times=times,
            python_sends={name for each in self._transports for name in each.gpu_algorithms},
            losses=tuple(self.losses),
            loss_weight=self.loss_weight,
            gradient_norm=self.grad_norm,
        )

    def _make_optimizer(self) -> torch.optim.Optimizer | ChainedOptimizer:
        """Build the optimizer, with sharded state under ZeRO-1."""
        excluded_ids = set(map(id, self._per_slice_parameters()))
        parameters = [
            parameter for parameter in self.parameters.values() if id(parameter) not in excluded_ids
        ]
        parallelism = self.plan.parallelism
        if parallelism.zero != 1 or parallelism.shard == 1:
            return make_optimizer(self.plan, parameters, self.loss_scaler)
        experts = self.local_model.expert_parameters
        expert_ids = set(map(id, experts))
        dense_parameters = [
            parameter for parameter in parameters if id(parameter) not in expert_ids
        ]
        optimizer_class_and_kwargs = get_optimizer_class_and_kwargs(self.plan, self.loss_scaler)
        optimizers = [
            build_zero1_optimizer(
                dense_parameters, self.groups.group("shard"), optimizer_class_and_kwargs
            )
        ]
        if experts and parallelism.expert == parallelism.num_replicas:
            optimizers.append(make_optimizer(self.plan, experts, self.loss_scaler))
        elif experts:
            optimizers.append(
                build_zero1_optimizer(
                    experts, self.groups.group("expert-data"), optimizer_class_and_kwargs
                )
            )
        return ChainedOptimizer(optimizers)

    def _enable_fixed_point(self) -> FixedPointFormat:
        """Hook in fixed-point rounding; return the format whose RNG is seeded per rank."""
        task = self.task
        # Updates share one seed, so that all replicas keep identical weights.
        shared_rounding, local_rounding = (
            build_fixed_point_format(self.plan, task.device, hash((task.seed, rng_stream)))
            for rng_stream in (0, 1 + self.groups.rank)
        )
        assert isinstance(self.optimizer, torch.optim.Optimizer), "nothing is sharded"
        register_update_rounding(self.optimizer, shared_rounding)
        for stage in self.local_model.stages:
            register_activation_rounding(get_layers(stage.chunk), local_rounding)
        return local_rounding

    def _make_sample_slice_runner(self) -> SampleSliceRunner | None:
        """Build the runner of the layers sharded by output feature over DP ranks, if any."""
        rule = first_neuron_split_rule(self.plan.parallelism, self.local_model.model)
        if rule is None or self.local_model.neuron_sharded_layers is None:
            return None
        parameters = self._per_slice_parameters()
        return SampleSliceRunner(
            layers=self.local_model.neuron_sharded_layers,
            group=self.groups.group("data"),
            scheme=rule.scheme or "in-turn",
            loss_fn=self.loss_fn,
            num_microbatches=self.plan.num_microbatches,
            optimizer=make_optimizer(self.plan, parameters) if parameters else None,
        )

    def _per_slice_parameters(self) -> list[nn.Parameter]:
        """Return the parameters that `SampleSliceRunner` updates after each batch slice."""
        rule = first_neuron_split_rule(self.plan.parallelism, self.local_model.model)
        layers = self.local_model.neuron_sharded_layers
        if rule is None or layers is None or rule.updates != "each-portion":
            return []
        return list(layers.parameters())

    def _finalize_gradients(self) -> None:
        """Finish the gradient reductions and the gradient norm; a no-op with parameter servers."""
        if self.server_worker is not None:
            return
        log_passes_end()
        if self.zero2_optimizer is not None:
            self.zero2_optimizer.finish_reductions()
        plan = self.plan
        parallelism = self.plan.parallelism
        self.gradient_reducer.finish()
        log_gradient_sync()
        if not plan.training.post_validation:
            is_sharded = has_sharded_gradients(plan) and parallelism.shard > 1
            axes: list[Axis] = ["shard"] if is_sharded else []
            axes += ["model"] if parallelism.pipeline * parallelism.tensor > 1 else []
            groups = [self.groups.group(axis) for axis in axes]
            self.grad_norm = compute_gradient_norm(
                self._gradients_for_norm(), groups, self.task.device
            )
        if self.loss_scaler is not None:
            scaled_norm = self.grad_norm + self._all_reduce_overflow_flag()
            self.grad_norm = self.loss_scaler.check_and_unscale(scaled_norm)

    def _all_reduce_overflow_flag(self) -> float:
        """Return NaN if any rank's gradient norm is not finite, and 0 otherwise.

        Ranks can disagree, because the norm omits the experts of other ranks.
        """
        if self._overflow_group is None:
            return 0.0
        # 0 * inf and 0 * NaN are NaN, which survives the sum.
        flag = torch.tensor(0.0 * self.grad_norm, device=self.task.device)
        dist.all_reduce(flag, group=self._overflow_group)
        return float(flag)

    def _uses_loss_scaling(self) -> bool:
        """Return whether the plan is fp16 and can check for overflow before the update.

        Parameter servers, `post_validation` and per-slice updates apply gradients before the global
        gradient norm is known.
        """
        plan = self.plan
        updates_per_slice = bool(self._per_slice_parameters())
        can_check_overflow = not (
            updates_per_slice or plan.data_parallel.uses_servers or plan.training.post_validation
        )
        return plan.training.precision == "fp16" and can_check_overflow

    def _gradients_for_norm(self) -> list[torch.Tensor]:
        """Return the gradients that this rank counts in the global gradient norm."""
        if self.zero2_optimizer is not None:
            return list(self.zero2_optimizer.gradients_for_norm)
        return [
            parameter.grad
            for parameter in self.parameters.values()
            if parameter.grad is not None and id(parameter) in self._grad_norm_ids
        ]


def _seed_dropout(task: TrainingTask, groups: ProcessGroups) -> None:
    """Seed dropout per rank; TP ranks that hold the same activations share a seed."""
    tp_offset = 0 if task.plan.parallelism.sequence else groups.tp_rank
    rank = groups.first_global_rank + groups.rank - tp_offset
    torch.manual_seed(hash((task.seed, rank)))


def _scaled_loss(
    loss_scaler: LossScaler, loss_fn: LossFn, outputs: Any, targets: Any
) -> torch.Tensor:
    return loss_fn(outputs, targets) * loss_scaler.scale
