"""Replicas that push gradients to parameter servers, and pull parameters from them.

After a bucket's backward its gradients are pushed; parameters are pulled as soon as
they are new, or before the next step's forward needs them. They come on a stream of
their own; but where servers are on several nodes, pushes and pulls take turns.
Servers have the fp32 copy of the parameters and the optimizer's state, on their hosts;
a device keeps parameters and gradients.

What goes between nodes may be compressed, by whoever has the sum of a node's devices:
its host, or its devices, each a part. A device whose gradients nobody else on the node
adds to compresses them itself; so do all where servers are on the same node.

Source: apache/mxnet `src/kvstore/comm.h`, `Reduce`, and `kvstore_dist.h`,
`PushCompressed`: a node's sum is compressed once, and never inside a node of several.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple

from typing_extensions import override

from rehearsal.models.work import Work
from rehearsal.simulator.lowering.emitter import Draft, Emitter
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.pipeline import Step
from rehearsal.simulator.lowering.replicas.buckets import Bucket, all_gradients
from rehearsal.simulator.lowering.replicas.compression import (
    Gradients,
    compressing,
    error_copies,
    sent_bytes,
)
from rehearsal.simulator.lowering.replicas.held_parameters import Held
from rehearsal.simulator.lowering.replicas.states import States
from rehearsal.simulator.lowering.replicas.whole_passes import WholePasses
from rehearsal.simulator.lowering.replicas.whole_replicas import WholeReplicas
from rehearsal.simulator.lowering.stage_work import LoweredStage, copies_tied_table
from rehearsal.simulator.lowering.stages import layer_parameters
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.compression import replicas_on_node
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import Body, Item, Message, Stream
from rehearsal.topologies.units import Bytes, Count, Ratio


def is_served(plan: Plan) -> bool:
    """Whether weights are on parameter servers.

    A single replica has its weights on its own devices, unless they are on the host.
    """
    sync = plan.synchronization
    is_away = plan.parallelism.replicas > 1 or sync.sum_on == "host"
    return is_away and sync.scheme == "parameter-server"


def is_pulled_first(plan: Plan) -> bool:
    """Whether a step with servers begins by pulling what its forward needs."""
    return plan.synchronization.overlap and plan.synchronization.pull != "after-push"


def is_pushed_away(plan: Plan) -> bool:
    """Whether what nodes push leaves them."""
    return plan.cluster.nodes > 1 or plan.synchronization.dedicated_servers


def compressed_share(plan: Plan) -> Ratio:
    """Part of its gradients that a device compresses before a push [1].

    The host of a node compresses what it has added.
    """
    cluster, mesh = plan.cluster, plan.parallelism
    adding = replicas_on_node(mesh, cluster, mesh.replicas)
    if not is_pushed_away(plan) or adding == 1:
        return 1.0
    return 0.0 if plan.synchronization.sum_on == "host" else 1 / adding


@dataclass(frozen=True)
class ParameterServers(WholeReplicas):
    """The scheme of a plan whose weights are on servers; see `Scheme`.

    Fields:
        rank: of the pipeline, whose passes send buckets.
    """

    rank: int = 0

    name: ClassVar[str] = "parameter-server"
    sums_otherwise: ClassVar[str] = "parameter servers sum the gradients"
    updates_on_devices: ClassVar[bool] = False

    def passes(self, step: Step, rank: int) -> WholePasses | PulledPasses:
        """Emitter of a rank's passes, of pushes among them, and of pulls."""
        is_bucketed = self.plan.synchronization.overlap
        own = replace(self, rank=rank)
        whole = WholePasses.of(step, rank, own if is_bucketed else None)
        return PulledPasses.of(whole) if is_pulled_first(self.plan) else whole

    @property
    @override
    def is_late(self) -> bool:
        """Whether hosts of several nodes add what their devices have.

        Then nothing is pushed beside the backward pass: neither TensorFlow nor MXNet
        hides it (Horovod's table of 16 GPUs, 2017; example/distributed-training of
        MXNet). The servers of real runs do.
        """
        plan = self.plan
        adding = replicas_on_node(plan.parallelism, plan.cluster, plan.parallelism.replicas)
        is_on_hosts = plan.synchronization.sum_on == "host" and adding > 1
        is_torch = plan.training.framework == "torch"
        return is_on_hosts and is_pushed_away(plan) and not is_torch

    @override
    def bucket_works(self, bucket: Bucket) -> tuple[Work, ...]:
        """Kernels that compress a device's part of a bucket."""
        share = compressed_share(self.plan)
        if not share:
            return ()
        return compressing(self.plan.synchronization, self._gradients(bucket, share))

    def bucket_messages(self, bucket: Bucket) -> tuple[Item, ...]:
        """Push of a bucket."""
        size = sent_bytes(self.plan.synchronization, self._gradients(bucket))
        ranks = self.rank, self.rank
        return (Message("gradients", "push", "data", size, ranks),)

    def emit_answer(self, emitter: Emitter, sent: Hashable, size: Bytes) -> None:
        """Emit the pull of parameters that follows a push at once, if any does.

        Args:
            emitter: of the step.
            sent: key of the push.
            size: of the gradients that it pushed [B].
        """
        if is_pulled_first(self.plan):
            return
        is_dedicated = self.plan.synchronization.dedicated_servers
        (rank,) = emitter.drafts[sent].ranks
        body = Body("parameters", "message", (_pulled(self.plan, size, rank),))
        # Servers on the nodes send what is pulled through the ports of their pushes.
        is_shared = self.plan.cluster.nodes > 1 and not is_dedicated
        stream: Stream = "data" if is_shared else "pull"
        emitter.emit(("pull", sent), Draft("pull", (rank,), stream, body, (sent,)))

    def late_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[Item, ...]:
        """Push and pull of everything, where nothing went during the backward."""
        if self.plan.synchronization.overlap:
            return ()
        whole, rank = all_gradients(self.plan, stages), stages[0].ranks[0]
        own = replace(self, rank=rank)
        pushed = *own.bucket_works(whole), *own.bucket_messages(whole)
        return *pushed, _pulled(self.plan, whole.size, rank)

    @override
    def updated_parameters(self, held: Mapping[int, Held]) -> Count:
        """None: servers update."""
        del held
        return 0.0

    @override
    def states(self, zero: int, *, of_experts: bool = False) -> States:
        """Bytes that a device keeps for each parameter, errors with gradients."""
        del zero, of_experts
        whole = super().states(0)
        errors = error_copies(self.plan.synchronization, 1)
        copies = 1 + errors * compressed_share(self.plan)
        return whole._replace(gradients=copies * whole.gradients, optimizer=0.0)

    def _gradients(self, bucket: Bucket, share: Ratio = 1.0) -> Gradients:
        """A part of a bucket, to be compressed."""
        element = element_bytes(self.plan.training.gradient_precision)
        return Gradients(share * bucket.size / element, element)


class PulledPasses(NamedTuple):
    """Passes of a rank whose first forwards wait for their parameters; see `Passes`.

    All pulls are asked for at the beginning, in the order in which they are needed.

    Fields:
        whole: what emits all others.
        pulled: the first forward of each stage.
    """

    whole: WholePasses
    pulled: tuple[Action, ...]

    @classmethod
    def of(cls, whole: WholePasses) -> PulledPasses:
        """Emitter of the same passes behind their pulls."""
        first: dict[int, Action] = {}
        for action in whole.step.rows[whole.rank]:
            first.setdefault(action.stage, action)
        return cls(whole, tuple(first.values()))

    def skip_plain(self, start: int) -> int:
        """Skip nothing: the first pass of each stage waits for its parameters."""
        return start

    @property
    def last_sums(self) -> tuple[Hashable, ...]:
        """As of the others."""
        return self.whole.last_sums

    def emit(
        self, emitter: Emitter, action: Action, after: tuple[Hashable, ...], *, waits: bool
    ) -> None:
        """Emit a pass, and all pulls before the first."""
        if action not in self.pulled:
            self.whole.emit(emitter, action, after, waits=waits)
            return
        if action == self.pulled[0]:
            for each in self.pulled:
                self._emit_pulls(emitter, each)
        for number, (items, _) in enumerate(self._segments(action)):
            body = Body(f"forward of segment {number}", "forward", tuple(items))
            is_last = number == len(self._segments(action)) - 1
            key: Hashable = action if is_last else (action, number)
            pull = ("pull", action, number)
            ranks = (self.whole.rank,)
            draft = Draft(str(action), ranks, "compute", body, (*after, pull), waits)
            emitter.emit(key, draft)
            after, waits = (), False

    def go_past(self, forward: Action, backward: Action) -> Sequence[Hashable] | None:
        """Extra dependencies if the next two passes can overlap, else None."""
        if forward in self.pulled:
            return None
        return self.whole.go_past(forward, backward)

    def _emit_pulls(self, emitter: Emitter, action: Action) -> None:
        for number, (_, size) in enumerate(self._segments(action)):
            rank = self.whole.rank
            body = Body("parameters", "message", (_parameters(size, rank),))
            draft = Draft(f"pull {number}", (rank,), "pull", body)
            emitter.emit(("pull", action, number), draft)

    def _segments(self, action: Action) -> list[tuple[list[Item], Bytes]]:
        """Parts of a forward, with the size of the parameters that each waits for.

        They are cut as buckets of the backward are, from the other end, unless all is
        pulled before the first.
        """
        step = self.whole.step
        plan, lowered = step.plan, step.stages[action.stage]
        is_cut = plan.synchronization.pull == "before-use"
        element = element_bytes(plan.training.precision)
        tensor, has_copy = plan.parallelism.tensor, copies_tied_table(plan)
        segments: list[tuple[list[Item], Bytes]] = [([*lowered.before_forward], 0.0)]
        for (passes, count), (layer, _) in zip(lowered.passes, lowered.stage.runs(), strict=True):
            parameters = layer_parameters(layer, tensor, is_tied_copy=has_copy)
            for _ in range(count):
                items, size = segments.pop()
                size += element * parameters
                segments.append(([*items, *passes.forward], size))
                if is_cut and size >= plan.synchronization.bucket:
                    segments.append(([], 0.0))
        if not segments[-1][0]:
            segments.pop()
        return segments


def _pulled(plan: Plan, size: Bytes, rank: int) -> Message:
    """Pull of parameters whose gradients were pushed.

    They come in the format of compute, whatever that of the gradients.

    Args:
        plan: of the step.
        size: of the gradients [B].
        rank: of the pipeline.
    """
    training = plan.training
    gradient = element_bytes(training.gradient_precision)
    return _parameters(element_bytes(training.precision) * size / gradient, rank)


def _parameters(size: Bytes, rank: int) -> Message:
    return Message("parameters", "pull", "data", size, (rank, rank))
