"""A plan on one rank: build its share, warm up, record one step, time the others."""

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
from torch.utils._pytree import tree_leaves

from rehearsal.calibration.devices import device_of
from rehearsal.calibration.measuring_conditions import quieten
from rehearsal.calibration.torch_engine.batches import own_batch
from rehearsal.calibration.torch_engine.building import build_local, layers_of, loss_of
from rehearsal.calibration.torch_engine.chunked_loss import chunked_loss
from rehearsal.calibration.torch_engine.fixed_point import (
    WORDS,
    FixedPoint,
    fixed_point_of,
    round_passes,
    round_updates,
)
from rehearsal.calibration.torch_engine.groups import Groups, wanted_axes
from rehearsal.calibration.torch_engine.mixed_precision import LossScale, optimizer_tensors
from rehearsal.calibration.torch_engine.optimizers import make_optimizer, optimizer_kind
from rehearsal.calibration.torch_engine.parameter_servers.host import Host
from rehearsal.calibration.torch_engine.parameter_servers.worker import Worker
from rehearsal.calibration.torch_engine.passes import make_passes
from rehearsal.calibration.torch_engine.processes.rank import Member
from rehearsal.calibration.torch_engine.recording import Recorder, Sender
from rehearsal.calibration.torch_engine.splits.gradient_transport import GradientTransport
from rehearsal.calibration.torch_engine.splits.sample_slices import SampleSlices
from rehearsal.calibration.torch_engine.splits.step_end import gradient_norm, local_of
from rehearsal.calibration.torch_engine.splits.without_pipeline import Loss
from rehearsal.calibration.torch_engine.splits.zero1 import Owners, divide_state
from rehearsal.calibration.torch_engine.splits.zero2 import Divided
from rehearsal.calibration.torch_engine.step_profile import profiled
from rehearsal.calibration.torch_engine.summing import Sums, has_parts
from rehearsal.calibration.torch_engine.task import Assignment, Report, Spans
from rehearsal.calibration.torch_engine.trained_parameters import counted, trained_parameters
from rehearsal.simulator.lowering.replicas.parameter_servers import is_served
from rehearsal.simulator.planning.layer_settings import portion_rule
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.topologies.units import Seconds


def train(task: Assignment, member: Member) -> Report:
    """Report of this rank on a few steps of a plan."""
    choose_device(task, member, task.plan.world_size)
    return measure(runner_of(task, member), task, member)


def choose_device(task: Assignment, member: Member, workers: int) -> None:
    """Prepare this rank's device; ranks beyond the `workers` are servers."""
    if member.rank < workers:
        device_of(task.device).select(member.number_in_node)
    if task.device == "cpu":
        quieten()  # as kernels were measured


def measure(trainer: Trainer | Host, task: Assignment, member: Member) -> Report:
    """Report of this rank on what a trainer does."""
    device = device_of("cpu" if isinstance(trainer, Host) else task.device)
    with device.tf32(enabled=task.plan.training.precision == "tf32"):
        for number in range(task.warm_up):
            member.tell(f"warm-up step {number}")
            trainer.ready(number)()
        member.tell("the recorded step")
        recorded = trainer.record(task.warm_up)
        device.reset_peak_memory()
        times = []
        for number in range(task.warm_up + 1, task.warm_up + 1 + task.steps):
            member.tell(f"step {number}")
            step = trainer.ready(number)
            device.synchronize()  # the barrier is Gloo's, and does not wait for a GPU
            trainer.meet()
            times.append(device.timed(step))
        allocated, reserved = device.peak_memory(), device.peak_reserved_memory()
        member.tell("the profiled step")
        last = task.warm_up + 1 + task.steps
        spans = trainer.profiled(last) if task.is_profiled else ()
    member.tell("the end")
    trainer.close()
    names = {"device": device.name(), "backend": str(dist.get_backend())}
    return replace(
        trainer.report(recorded, tuple(times), spans),
        allocated_peak=allocated,
        reserved_peak=reserved,
        environment=names | device.versions(),
    )


def runner_of(task: Assignment, member: Member) -> Trainer | Host:
    """Runner of a rank's steps: a device's, or those of a node's host."""
    plan = task.plan
    groups = Groups(plan.parallelism.degrees, member.rank, task.device)
    groups.make(wanted_axes(plan.parallelism))
    server_group = groups.make_server_group() if is_served(plan) else None
    if server_group is not None and member.rank >= plan.world_size:
        return Host(task, member.rank, groups, server_group)
    return Trainer(task, groups, server_group, member.tell)


class Trainer:
    """One rank's model, optimizer and data."""

    def __init__(
        self,
        task: Assignment,
        groups: Groups,
        server_group: dist.ProcessGroup | None,
        progress: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Build this rank's share of a plan.

        Args:
            task: of the run.
            groups: of this rank.
            server_group: for messages with parameter servers; None without.
            progress: receives signs of life while the model is built.
        """
        plan = task.plan
        self.task, self.plan, self.groups = task, plan, groups
        self.transport = None
        if task.ways:
            self.transport = GradientTransport(task.ways, groups)
        self.local = build_local(task, groups, self.transport, progress)
        self.loss = loss_of(self.local.model, plan, self.groups)
        if (plan.model.loss_chunks or 1) > 1:
            head = layers_of(self.local.stages[-1].part)[-1]
            self.loss = chunked_loss(head, plan.model.loss_chunks or 1)
        _seed_dropout(task, groups)
        self.parameters = {
            name: parameter
            for name, parameter in self.local.parameters().items()
            if parameter.requires_grad
        }
        self.scale = LossScale() if self._scales_loss() else None
        self._overflow_group = None
        if self.scale is not None:
            self.loss = partial(_scaled, self.scale, self.loss)
            if plan.parallelism.expert > 1 or self.local.neurons is not None:
                self._overflow_group = groups.make_server_group()
        self.served: Worker | None = None
        if server_group is not None:
            (stage,) = self.local.stages
            self.served = Worker(task, groups.rank, stage.part, server_group)
        self._counted = counted(self.local, self.groups)
        self.divided: Divided | None = None
        if has_parts(plan) and plan.parallelism.zero < 3:
            (stage,) = self.local.stages
            self.divided = Divided(plan, stage, groups, self._counted, self.scale)
        self.optimizer = self.served or self.divided or self._make_optimizer()
        self.portions = self._make_sample_slices()
        rounding = self._round() if plan.training.precision in WORDS else None
        self.sums = Sums(task, self.groups, self.local, self.transport, rounding)
        self.losses: list[float] = []
        self.norm = 0.0
        self._run = make_passes(
            task, self.groups, self.local, self.portions or self.loss, self.sums.launches()
        )

    def ready(self, number: int) -> Callable[[], None]:
        """Step of that number, its samples at hand.

        Whoever trains for days has others load them meanwhile, so they are drawn
        before a step is timed: every rank draws those of all replicas.
        """
        samples = own_batch(self.task, self.local, self.groups, number)
        return partial(self.step, *samples)

    def meet(self) -> None:
        """Wait for all ranks before a timed step."""
        dist.barrier()

    def step(self, inputs: Any, targets: Any) -> None:
        """Do one optimizer step."""
        is_divided = self.plan.parallelism.tensor > 1
        if self.plan.training.set_to_none or self.plan.parallelism.zero or self.served:
            self.optimizer.zero_grad()
        else:
            for optimizer in self.local_optimizers():
                optimizer.zero_grad(set_to_none=False)
        with loss_parallel() if is_divided else nullcontext():
            losses = self._run(inputs, targets)
        self._finish()
        self.optimizer.step()
        if losses:
            loss = float(torch.stack(losses).detach().float().mean())
            self.losses.append(loss / self.scale.value if self.scale else loss)
        if self.scale is not None:
            self.scale.update()

    def record(self, number: int) -> Recorder:
        """Do one step and return what was recorded of it."""
        groups = self.groups
        recorder = Recorder(groups.axes, groups.carriers, groups.served)
        recorder.hold(self.states())
        senders = self.senders()
        for sender in senders:
            sender.recorder = recorder
        with recorder, recorder.following_resizes():
            self.ready(number)()
        for sender in senders:
            sender.recorder = None
        return recorder

    def local_optimizers(self) -> list[torch.optim.Optimizer]:
        """The optimizers that update on this rank, without ZeRO's wrappers."""
        own = self.divided.optimizer if self.divided is not None else self.optimizer
        outer = list(own.parts) if isinstance(own, Owners) else [own]
        if self.portions is not None:
            outer.append(self.portions.optimizer)
        return [
            getattr(optimizer, "optim", optimizer)
            for optimizer in outer
            if isinstance(optimizer, torch.optim.Optimizer)
        ]

    def states(self) -> list[Any]:
        """Parameters, gradients, buckets and optimizer state that exist right now."""
        held = [
            list(self.local.parameters().values()),
            [buckets.buffers for buckets in self.sums.buckets.values()],
            [optimizer_tensors(optimizer) for optimizer in self.local_optimizers()],
        ]
        tensors = [each for each in tree_leaves(held) if torch.is_tensor(each)]
        return [*tensors, *(each.grad for each in tensors if each.grad is not None)]

    def senders(self) -> list[Sender]:
        """What sends where the recorder sees nothing, and counts it by itself."""
        return [each for each in (self.served, self.transport) if each is not None]

    def profiled(self, number: int) -> Spans:
        """Do one step and return what this rank did when."""
        begun: list[Seconds] = []
        step = partial(_begun, begun, self.ready(number))
        spans = profiled(step, device_of(self.task.device))
        sums = self.transport.spans(begun[0]) if self.transport is not None else ()
        return (*spans, *sums)

    def close(self) -> None:
        """End what outlives a step."""
        if self.transport is not None:
            self.transport.close()

    def report(self, recorder: Recorder, times: tuple[float, ...], spans: Spans) -> Report:
        """Report of the run, at its end."""
        for parameter in (self.served, self.divided):
            if parameter is not None:
                parameter.settle()
        held = sum(local_of(parameter).numel() for parameter in self.parameters.values())
        return Report(
            calls=recorder.calls,
            carried=recorder.carried,
            flop=recorder.flop,
            parameters=held,
            memory_peak=recorder.peak,
            times=times,
            spans=spans,
            losses=tuple(self.losses),
            gradient_norm=self.norm,
            trained=trained_parameters(self.local, self.groups)
            if self.task.keeps_parameters
            else {},
        )

    def _make_optimizer(self) -> torch.optim.Optimizer | Owners:
        """Optimizer, or the owners of divided states."""
        rule = portion_rule(self.plan.parallelism, self.local.model)
        is_early = rule is not None and rule.updates == "each-portion"
        early = self._neurons() if is_early else []
        left_out = {id(parameter) for parameter in early}
        parameters = [
            parameter for parameter in self.parameters.values() if id(parameter) not in left_out
        ]
        mesh = self.plan.parallelism
        if mesh.zero != 1 or mesh.shard == 1:
            return make_optimizer(self.plan, parameters, self.scale)
        experts = {id(parameter) for parameter in self.local.experts}
        dense = [parameter for parameter in parameters if id(parameter) not in experts]
        kind, settings = optimizer_kind(self.plan, self.scale)
        group = self.groups.group("shard")
        parts = [divide_state(dense, group, kind, **settings)]
        if experts and mesh.expert == mesh.replicas:
            parts.append(make_optimizer(self.plan, self.local.experts, self.scale))
        elif experts:
            group = self.groups.group("expert-data")
            parts.append(divide_state(self.local.experts, group, kind, **settings))
        return Owners(parts)

    def _round(self) -> FixedPoint:
        """Train in fixed point; return this rank's own rounding."""
        task = self.task
        shared, own = (
            fixed_point_of(self.plan, task.device, hash((task.seed, stream)))
            for stream in (0, 1 + self.groups.rank)
        )
        assert isinstance(self.optimizer, torch.optim.Optimizer), "nothing is sharded"
        round_updates(self.optimizer, shared)
        for stage in self.local.stages:
            round_passes(layers_of(stage.part), own)
        return own

    def _make_sample_slices(self) -> SampleSlices | None:
        """Runner of the layers whose neurons the replicas divide, if any."""
        rule = portion_rule(self.plan.parallelism, self.local.model)
        if rule is None or self.local.neurons is None:
            return None
        is_early = rule.updates == "each-portion"
        optimizer = make_optimizer(self.plan, self._neurons()) if is_early else None
        return SampleSlices(
            layers=self.local.neurons,
            group=self.groups.group("data"),
            scheme=rule.scheme or "in-turn",
            loss=self.loss,
            num_microbatches=self.plan.num_microbatches,
            optimizer=optimizer,
        )

    def _neurons(self) -> list[nn.Parameter]:
        """Parameters of neurons that other replicas have not."""
        return list(self.local.neurons.parameters()) if self.local.neurons else []

    def _finish(self) -> None:
        """Sum what other ranks have a part of; servers do so by themselves."""
        if self.served is not None:
            return
        if self.divided is not None:
            self.divided.end()
        plan, mesh = self.plan, self.plan.parallelism
        self.sums.finish()
        if not plan.training.post_validation:
            is_divided = has_parts(plan) and mesh.shard > 1
            axes: list[Axis] = ["shard"] if is_divided else []
            axes += ["model"] if mesh.pipeline * mesh.tensor > 1 else []
            groups = [self.groups.group(axis) for axis in axes]
            self.norm = gradient_norm(self._gradients(), groups, self.task.device)
        if self.scale is not None:
            self.norm = self.scale.check(self.norm + self._overflow_elsewhere())

    def _overflow_elsewhere(self) -> float:
        """Not finite if the norm, which omits other ranks' experts, is so anywhere."""
        if self._overflow_group is None:
            return 0.0
        flag = torch.tensor(0.0 * self.norm, device=self.task.device)
        dist.all_reduce(flag, group=self._overflow_group)
        return float(flag)

    def _scales_loss(self) -> bool:
        """Whether the plan computes in fp16 and can check gradients before using them.

        Servers, post-validation and updates after each portion use them earlier.
        """
        plan = self.plan
        rule = portion_rule(plan.parallelism, self.local.model)
        is_early = rule is not None and rule.updates == "each-portion"
        is_checked = not (is_early or is_served(plan) or plan.training.post_validation)
        return plan.training.precision == "fp16" and is_checked

    def _gradients(self) -> list[torch.Tensor]:
        """Gradients of this rank that no other counts."""
        if self.divided is not None:
            return list(self.divided.gradients)
        return [
            parameter.grad
            for parameter in self.parameters.values()
            if parameter.grad is not None and id(parameter) in self._counted
        ]


def _seed_dropout(task: Assignment, groups: Groups) -> None:
    """Give every rank its own masks, except TP ranks that hold the same activations."""
    replicated = 0 if task.plan.parallelism.sequence else groups.tensor
    rank = groups.first + groups.rank - replicated
    torch.manual_seed(hash((task.seed, rank)))


def _scaled(scale: LossScale, loss: Loss, outputs: Any, targets: Any) -> torch.Tensor:
    return loss(outputs, targets) * scale.value


def _begun(moments: list[Seconds], step: Callable[[], None]) -> None:
    """Do a step, and note when it began."""
    moments.append(time.perf_counter())
    step()
