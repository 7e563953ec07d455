"""Synchronous parameter servers: replicas push gradients and pull parameters.

Each bucket is pushed after its backward pass. Parameters are pulled as soon as they are updated, or
before the next forward pass needs them. Pulls have their own stream. Servers keep the fp32
parameters and the optimizer state in host memory, unless the GPUs of a single node sum the
gradients and serve each other.

Inter-node traffic can be compressed where a node's gradients are summed: on the host, or shard by
shard on its GPUs. A GPU compresses all of its own gradients if it is the node's only replica, or if
the servers are on the same node.

Source: apache/mxnet `src/kvstore/comm.h`, `Reduce`, and `kvstore_dist.h`, `PushCompressed`. A
node's sum is compressed once, and multi-node jobs do not compress within a node.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple

from typing_extensions import override

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.lowering.data_parallel.all_reduce import ReplicatedScheme
from rehearsal.simulator.lowering.data_parallel.bucketed_passes import BucketedPassEmitter
from rehearsal.simulator.lowering.data_parallel.gradient_buckets import (
    GradBucket,
    all_grads_as_bucket,
)
from rehearsal.simulator.lowering.data_parallel.gradient_compression import (
    GradBuffer,
    compressed_bytes,
    compression_kernels,
)
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.pipeline_passes import StepContext
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.lowering.stage_partition import ParamCounts, count_layer_params
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.compression import replicas_per_node
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import KernelSequence, Message, SequenceItem
from rehearsal.units import Bytes, Count, Ratio


def pulls_before_forward(plan: ResolvedPlan) -> bool:
    """Return whether a step starts by pulling the parameters of its forward pass."""
    return plan.synchronization.overlap and plan.synchronization.pull != "after-push"


def has_remote_servers(plan: ResolvedPlan) -> bool:
    """Return whether pushed gradients leave the node."""
    return plan.cluster.nodes > 1 or plan.synchronization.dedicated_servers


def gpu_compressed_fraction(plan: ResolvedPlan) -> Ratio:
    """Return the fraction of its gradients that a GPU compresses before a push.

    It is 0 if the host sums and compresses the node's gradients.
    """
    cluster = plan.cluster
    parallelism = plan.parallelism
    num_local_replicas = replicas_per_node(parallelism, cluster, parallelism.num_replicas)
    if not has_remote_servers(plan) or num_local_replicas == 1:
        return 1.0
    return 0.0 if plan.synchronization.sum_on == "host" else 1 / num_local_replicas


@dataclass(frozen=True)
class ParameterServerScheme(ReplicatedScheme):
    """Data parallelism in which workers push gradients to servers and pull parameters.

    `rank` is the pipeline rank that pushes the buckets.
    """

    rank: int = 0

    name: ClassVar[str] = "parameter-server"
    reduction_note: ClassVar[str] = "parameter servers sum the gradients"
    updates_on_devices: ClassVar[bool] = False

    def build_pass_emitter(
        self, step: StepContext, rank: int
    ) -> BucketedPassEmitter | PullingPassEmitter:
        """Build the emitter of a rank's passes, pushes and pulls."""
        is_bucketed = self.plan.synchronization.overlap
        rank_scheme = replace(self, rank=rank)
        base_emitter = BucketedPassEmitter.build(step, rank, rank_scheme if is_bucketed else None)
        if pulls_before_forward(self.plan):
            return PullingPassEmitter.wrap(base_emitter)
        return base_emitter

    @property
    @override
    def defers_buckets(self) -> bool:
        """Whether gradients are pushed only after the whole backward pass.

        This holds outside PyTorch if each node's CPU sums the gradients of several replicas for
        remote servers. TensorFlow and MXNet do not overlap that with the pass (Horovod's 16-GPU
        table, 2017; MXNet's example/distributed-training).
        """
        plan = self.plan
        num_local_replicas = replicas_per_node(
            plan.parallelism, plan.cluster, plan.parallelism.num_replicas
        )
        sums_on_hosts = plan.synchronization.sum_on == "host" and num_local_replicas > 1
        return sums_on_hosts and has_remote_servers(plan) and not plan.traits.uses_torch_servers

    @override
    def bucket_kernels(self, bucket: GradBucket) -> tuple[KernelWork, ...]:
        """Return the kernels that compress a GPU's shard of a bucket."""
        compressed_fraction = gpu_compressed_fraction(self.plan)
        if not compressed_fraction:
            return ()
        return compression_kernels(
            self.plan.synchronization, self._grad_buffer(bucket, compressed_fraction)
        )

    def bucket_messages(self, bucket: GradBucket) -> tuple[SequenceItem, ...]:
        """Return the message that pushes a gradient bucket to the parameter servers."""
        push_bytes = compressed_bytes(self.plan.synchronization, self._grad_buffer(bucket))
        return (Message("gradients", "push", "data", push_bytes, (self.rank, self.rank)),)

    def emit_reply(self, emitter: OpEmitter, bucket_key: Hashable, size: Bytes) -> None:
        """Emit the pull that directly follows the push of `size` gradient bytes."""
        if pulls_before_forward(self.plan):
            return
        (rank,) = emitter.pending_ops[bucket_key].ranks
        message = _pull_for_gradients(self.plan, size, rank)
        sequence = KernelSequence("parameters", "message", (message,))
        op = PendingOp("pull", (rank,), "pull", sequence, (bucket_key,))
        emitter.emit(("pull", bucket_key), op)

    def post_backward_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[SequenceItem, ...]:
        """Return a push of all gradients and a pull of all parameters, unless overlapped."""
        if self.plan.synchronization.overlap:
            return ()
        bucket = all_grads_as_bucket(self.plan, stages)
        rank = stages[0].ranks[0]
        rank_scheme = replace(self, rank=rank)
        push_items = *rank_scheme.bucket_kernels(bucket), *rank_scheme.bucket_messages(bucket)
        return *push_items, _pull_for_gradients(self.plan, bucket.size, rank)

    @override
    def num_updated_params(self, params_by_zero_stage: Mapping[int, ParamCounts]) -> Count:
        """Return 0, because the servers run the optimizer."""
        del params_by_zero_stage
        return 0.0

    def _grad_buffer(self, bucket: GradBucket, fraction: Ratio = 1.0) -> GradBuffer:
        """Return a fraction of a gradient bucket as the buffer to be compressed."""
        dtype_bytes = self.plan.grad_dtype_bytes
        return GradBuffer(fraction * bucket.size / dtype_bytes, dtype_bytes)


class PullingPassEmitter(NamedTuple):
    """Emits a rank's passes so that each stage first pulls its weights from the servers.

    All pulls are issued at the start of the step, in the order of their use.
    """

    base_emitter: BucketedPassEmitter
    first_forwards: tuple[Action, ...]

    @classmethod
    def wrap(cls, base_emitter: BucketedPassEmitter) -> PullingPassEmitter:
        """Wrap `base_emitter` so that each stage's first forward pass waits for its parameters."""
        first_by_stage: dict[int, Action] = {}
        for action in base_emitter.step.schedule[base_emitter.rank]:
            first_by_stage.setdefault(action.stage, action)
        return cls(base_emitter, tuple(first_by_stage.values()))

    def skip_compute_only(self, start: int) -> int:
        """Return `start`: no pass is emitted in bulk, as it may have to wait for parameters."""
        return start

    @property
    def final_reduction_keys(self) -> tuple[Hashable, ...]:
        """The dependency keys of the ops that finish reducing the gradients."""
        return self.base_emitter.final_reduction_keys

    def emit(
        self, emitter: OpEmitter, action: Action, deps: tuple[Hashable, ...], *, host_waits: bool
    ) -> None:
        """Emit a pass, preceded by all pulls if it is the rank's first pass."""
        if action not in self.first_forwards:
            self.base_emitter.emit(emitter, action, deps, host_waits=host_waits)
            return
        if action == self.first_forwards[0]:
            for forward in self.first_forwards:
                self._emit_pulls(emitter, forward)
        segments = self._split_forward(action)
        for segment_index, (items, _) in enumerate(segments):
            name = f"forward of segment {segment_index}"
            sequence = KernelSequence(name, "forward", tuple(items))
            is_last = segment_index == len(segments) - 1
            key: Hashable = action if is_last else (action, segment_index)
            pull_key = ("pull", action, segment_index)
            ranks = (self.base_emitter.rank,)
            op = PendingOp(str(action), ranks, "compute", sequence, (*deps, pull_key), host_waits)
            emitter.emit(key, op)
            deps = ()
            host_waits = False

    def try_skip_pair(self, forward: Action, backward: Action) -> Sequence[Hashable] | None:
        """Return the extra dependencies if the two passes can overlap, else None."""
        if forward in self.first_forwards:
            return None
        return self.base_emitter.try_skip_pair(forward, backward)

    def _emit_pulls(self, emitter: OpEmitter, action: Action) -> None:
        for segment_index, (_, size) in enumerate(self._split_forward(action)):
            rank = self.base_emitter.rank
            sequence = KernelSequence("parameters", "message", (_pull_message(size, rank),))
            op = PendingOp(f"pull {segment_index}", (rank,), "pull", sequence)
            emitter.emit(("pull", action, segment_index), op)

    def _split_forward(self, action: Action) -> list[tuple[list[SequenceItem], Bytes]]:
        """Split a forward pass into `(kernels, bytes of parameters to pull first)` pairs.

        With `pull="before-use"`, a pair ends once its parameters fill a bucket. Otherwise there is
        only one pair.
        """
        step = self.base_emitter.step
        plan = step.plan
        lowered = step.stages[action.stage]
        pulls_per_bucket = plan.synchronization.pull == "before-use"
        dtype_bytes = plan.param_dtype_bytes
        tp_size = plan.parallelism.tensor
        has_tied_copy = plan.has_tied_embedding_copy
        segments: list[tuple[list[SequenceItem], Bytes]] = [([*lowered.forward_prologue], 0.0)]
        for (passes, count), (layer, _) in zip(
            lowered.layer_passes, lowered.stage.layer_runs(), strict=True
        ):
            num_params = count_layer_params(layer, tp_size, is_tied_copy=has_tied_copy)
            for _ in range(count):
                items, pull_bytes = segments.pop()
                pull_bytes += dtype_bytes * num_params
                segments.append(([*items, *passes.forward], pull_bytes))
                if pulls_per_bucket and pull_bytes >= plan.synchronization.bucket:
                    segments.append(([], 0.0))
        # The last layer may have closed its segment and opened an empty one.
        if not segments[-1][0]:
            segments.pop()
        return segments


def _pull_for_gradients(plan: ResolvedPlan, grad_bytes: Bytes, rank: int) -> Message:
    """Return the pull, in the parameters' dtype, that answers a push of `grad_bytes`."""
    return _pull_message(plan.param_dtype_bytes * grad_bytes / plan.grad_dtype_bytes, rank)


def _pull_message(size: Bytes, rank: int) -> Message:
    return Message("parameters", "pull", "data", size, (rank, rank))
