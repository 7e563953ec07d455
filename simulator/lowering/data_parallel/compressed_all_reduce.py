"""Data parallelism with gradient compression.

Model states are replicated, or sharded as by `ZeroRedundancyOptimizer`.

With `synchronization.overlap`, every bucket is compressed and sent during the backward pass, as in
DDP's communication hooks and Bagua, so each pays the latency of every collective. Buckets are
decompressed after the pass, as they arrive. Without overlap, all gradients are one bucket.

PowerSGD overlaps nothing. Under NCCL, the callbacks of PyTorch's hook run at once on the autograd
thread, and the last one synchronizes the device. The backward pass thus stops for each bucket.

With `compression_between_nodes`, a node first reduce-scatters a bucket, and each GPU compresses and
sends only its shard, all in one op. In that mode PowerSGD approximates each GPU's rows of every
matrix.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.lowering.data_parallel.all_reduce import AllReduceScheme
from rehearsal.simulator.lowering.data_parallel.bucketed_passes import BucketedPassEmitter
from rehearsal.simulator.lowering.data_parallel.gradient_buckets import (
    GradBucket,
    all_grads_as_bucket,
    assign_buckets,
    list_grad_tensors,
)
from rehearsal.simulator.lowering.data_parallel.gradient_compression import (
    CompressionRound,
    GradBuffer,
    build_compression_rounds,
    make_hierarchical,
    message_buffer_bytes,
    temporary_bytes,
)
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.pipeline_passes import StepContext
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, get_rank_stages
from rehearsal.simulator.lowering.stage_partition import ParamCounts
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import Phase, SequenceItem
from rehearsal.units import Bytes, Count

_Rounds = Sequence[CompressionRound]


@dataclass(frozen=True)
class CompressedScheme(AllReduceScheme):
    """Data parallelism that compresses gradients before the replicas exchange them.

    `base_scheme` is the scheme that the plan would use without compression.
    """

    base_scheme: AllReduceScheme
    _rounds: dict[GradBucket, _Rounds] = field(default_factory=dict, compare=False)

    name: ClassVar[str] = "compressed-sums"

    @property
    def is_blocking(self) -> bool:
        """Whether the host waits for each bucket's exchange, before the last kernel of it."""
        return self.plan.synchronization.compression == "power-sgd"

    @override
    def build_pass_emitter(self, step: StepContext, rank: int) -> CompressedPassEmitter:  # type: ignore[override]  # also emits passes
        """Build the emitter of a rank's passes and of the compressed exchange."""
        return CompressedPassEmitter(self, step, rank)

    @override
    def bucket_kernels(self, bucket: GradBucket) -> tuple[SequenceItem, ...]:
        """Return the kernels that compress a bucket before anything is sent."""
        return self.get_rounds(bucket)[0].kernels

    @override
    def bucket_messages(self, bucket: GradBucket) -> tuple[SequenceItem, ...]:
        """Return the collectives that a bucket starts, and the kernels between them."""
        first_round, *middle_rounds, _ = self.get_rounds(bucket)
        items: list[SequenceItem] = [*first_round.messages]
        if not self.is_blocking:
            for kernels, messages in middle_rounds:
                items += [*kernels, *messages]
        return tuple(items)

    @override
    def post_backward_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[SequenceItem, ...]:
        """Return no messages, because `CompressedPassEmitter` sends the gradients."""
        return ()

    @override
    def num_updated_params(self, params_by_zero_stage: Mapping[int, ParamCounts]) -> Count:
        """Return the number of parameters that one GPU's optimizer updates."""
        return self.base_scheme.num_updated_params(params_by_zero_stage)

    @override
    def emit_param_sync(
        self, emitter: OpEmitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit the collectives that distribute the updated parameters."""
        self.base_scheme.emit_param_sync(emitter, stages, rank)

    def buffer_bytes(self, stages: tuple[LoweredStage, ...]) -> Bytes:
        """Return the message buffers of all buckets, plus the temporaries of the largest."""
        buckets = [self.whole_bucket(stages)]
        if self.plan.synchronization.overlap:
            by_stage = (assign_buckets(self.plan, each.stage.layers[::-1]) for each in stages)
            buckets = [bucket for by_layer in by_stage for filled in by_layer for bucket in filled]
        sync = self.plan.synchronization
        shards = map(self._shard, buckets)
        largest = max((temporary_bytes(sync, shard) for shard in shards), default=0.0)
        return largest + sum(message_buffer_bytes(self.get_rounds(each)) for each in buckets)

    def whole_bucket(self, stages: tuple[LoweredStage, ...]) -> GradBucket:
        """Return all gradients of `stages` as one bucket, with their tensors."""
        layers = (layer for lowered in stages for layer in lowered.stage.layers)
        tensors = (tensor for layer in layers for tensor in list_grad_tensors(self.plan, layer))
        return all_grads_as_bucket(self.plan, stages)._replace(tensors=tuple(tensors))

    def get_rounds(self, bucket: GradBucket) -> _Rounds:
        """Return the rounds of a bucket's exchange, which equal buckets share."""
        if bucket not in self._rounds:
            plan = self.plan
            group_size = self.plan.data_parallel.uncompressed_group_size
            shard = self._shard(bucket)
            num_ranks = plan.parallelism.num_replicas // group_size
            rounds = build_compression_rounds(plan.synchronization, shard, num_ranks)
            if group_size > 1:
                padded_bytes = group_size * shard.num_elements * shard.dtype_bytes
                rounds = make_hierarchical(rounds, padded_bytes)
            self._rounds[bucket] = rounds
        return self._rounds[bucket]

    def _shard(self, bucket: GradBucket) -> GradBuffer:
        """Return the part of a bucket that one GPU compresses."""
        size = self.plan.grad_dtype_bytes
        count = self.plan.data_parallel.uncompressed_group_size
        tensors = tuple(tensor.row_shard(count) for tensor in bucket.tensors)
        return GradBuffer(ceil(bucket.size / size / count), size, tensors)


class CompressedPassEmitter:
    """Emits a rank's passes, and compresses, exchanges and decompresses its gradients."""

    def __init__(self, scheme: CompressedScheme, step: StepContext, rank: int) -> None:
        self._scheme = scheme
        self._step = step
        self._rank = rank
        exchange = scheme if step.plan.synchronization.overlap else None
        passes = BucketedPassEmitter.build(step, rank, exchange)
        self._passes = passes._replace(on_sent=self._on_sent)
        self._unfinished: list[tuple[Hashable, _Rounds]] = []
        self.final_reduction_keys: tuple[Hashable, ...] = ()

    def skip_compute_only(self, start: int) -> int:
        """Return the index of the first pass from `start` that sends gradients or recomputes."""
        # The last pass is never skipped, because `emit` appends the exchange to it.
        return min(self._passes.skip_compute_only(start), len(self._step.schedule[self._rank]) - 1)

    def emit(
        self, emitter: OpEmitter, action: Action, deps: tuple[Hashable, ...], *, host_waits: bool
    ) -> None:
        """Emit a pass, followed by the rest of the exchange if it is the rank's last pass."""
        self._passes.emit(emitter, action, deps, host_waits=host_waits)
        if action != self._step.schedule[self._rank][-1]:
            return
        if self._passes.exchange is None:
            bucket = self._scheme.whole_bucket(get_rank_stages(self._step.stages, self._rank))
            self._unfinished.append((action, self._scheme.get_rounds(bucket)))
        for key, rounds in self._unfinished:
            self._emit_rounds(emitter, key, rounds, "step")

    def try_skip_pair(self, forward: Action, backward: Action) -> tuple[Hashable, ...] | None:
        """Return the extra deps if the next two passes can overlap, else None."""
        return self._passes.try_skip_pair(forward, backward)

    def _on_sent(self, emitter: OpEmitter, key: Hashable, bucket: GradBucket) -> None:
        rounds = self._scheme.get_rounds(bucket)
        if self._scheme.is_blocking:
            self._emit_rounds(emitter, key, rounds[1:], "backward")
        else:
            self._unfinished.append((key, rounds[-1:]))

    def _emit_rounds(
        self, emitter: OpEmitter, key: Hashable, rounds: _Rounds, phase: Phase
    ) -> None:
        """Emit rounds as a chain of ops that follows the op under `key`."""
        ranks = (self._rank,)
        first_key = key
        for index, (kernels, messages) in enumerate(rounds):
            if kernels:
                name = "compression"
                host_waits = self._scheme.is_blocking and index == len(rounds) - 1
                sequence = emitter.get_sequence((phase, id(kernels)), name, phase, *kernels)
                op = PendingOp(name, ranks, "compute", sequence, (key,), host_waits)
                key = (name, first_key, index)
                emitter.emit(key, op)
            if messages:
                name = "compressed gradients"
                sequence = emitter.get_sequence(messages, name, "message", *messages)
                op = PendingOp(name, ranks, "data", sequence, (key,))
                key = (name, first_key, index)
                emitter.emit(key, op)
        self.final_reduction_keys = (key,)
