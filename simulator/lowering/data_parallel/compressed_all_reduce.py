"""Data parallelism with gradient compression.

Model states are replicated, or sharded as by `ZeroRedundancyOptimizer`.

With `synchronization.overlap`, every bucket is compressed and sent during the backward pass, as in
DDP's communication hooks and Bagua, so each pays the latency of every collective. Decompression
follows the pass. PowerSGD sends little and runs entirely after the pass.

With `compression_between_nodes`, a node first reduce-scatters a bucket, and each GPU compresses and
sends only its shard, all in one op. In that mode PowerSGD approximates each GPU's rows of every
matrix.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from math import ceil
from typing import ClassVar, NamedTuple

from typing_extensions import override

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.lowering.data_parallel.all_reduce import AllReduceScheme
from rehearsal.simulator.lowering.data_parallel.bucketed_passes import BucketedPassEmitter
from rehearsal.simulator.lowering.data_parallel.gradient_buckets import (
    GradBucket,
    all_grads_as_bucket,
)
from rehearsal.simulator.lowering.data_parallel.gradient_compression import (
    CompressionRound,
    GradBuffer,
    build_compression_rounds,
    iter_weight_matrices,
    make_hierarchical,
    max_received_bytes,
)
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.pipeline_passes import StepContext
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, get_rank_stages
from rehearsal.simulator.lowering.stage_partition import ParamCounts
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import KernelSequence, SequenceItem
from rehearsal.topologies.units import Bytes, Count


@dataclass(frozen=True)
class CompressedScheme(AllReduceScheme):
    """Data parallelism that compresses gradients before the replicas exchange them.

    `base_scheme` is the scheme that the plan would use without compression.
    """

    base_scheme: AllReduceScheme

    name: ClassVar[str] = "compressed-sums"

    @property
    def is_bucketed(self) -> bool:
        """Whether the collectives run during the backward pass."""
        sync = self.plan.synchronization
        return sync.overlap and sync.compression != "power-sgd"

    @override
    def build_pass_emitter(self, step: StepContext, rank: int) -> CompressedPassEmitter:  # type: ignore[override]  # also emits passes
        """Build the emitter of a rank's passes and of the compressed exchange."""
        base_emitter = BucketedPassEmitter.build(step, rank, self if self.is_bucketed else None)
        rank_stages = get_rank_stages(step.stages, rank)
        exchange_rounds = self._build_rounds(self._rank_gradients(rank_stages))
        if self.is_bucketed:
            # The buckets run every round but the final decompression.
            exchange_rounds = (CompressionRound(()), exchange_rounds[-1])
        return CompressedPassEmitter(base_emitter, exchange_rounds)

    @override
    def bucket_kernels(self, bucket: GradBucket) -> tuple[KernelWork, ...]:
        """Return the kernels that compress a bucket before anything is sent."""
        return self._bucket_rounds(bucket)[0].kernels

    @override
    def bucket_messages(self, bucket: GradBucket) -> tuple[SequenceItem, ...]:
        """Return a bucket's collectives and the kernels between them."""
        first_round, *middle_rounds, _ = self._bucket_rounds(bucket)
        items: list[SequenceItem] = [*first_round.messages]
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

    def receive_buffer_bytes(self, stages: tuple[LoweredStage, ...]) -> Bytes:
        """Return the buffer into which a rank receives its peers' compressed gradients."""
        return max_received_bytes(self._build_rounds(self._rank_gradients(stages)))

    def _build_rounds(self, gradients: GradBuffer) -> tuple[CompressionRound, ...]:
        plan, intra_node_size = self.plan, self.plan.data_parallel.uncompressed_group_size
        matrices = tuple(matrix.row_shard(intra_node_size) for matrix in gradients.matrices)
        shard_elements = ceil(gradients.num_elements / intra_node_size)
        grad_shard = gradients._replace(num_elements=shard_elements, matrices=matrices)
        num_ranks = plan.parallelism.num_replicas // intra_node_size
        exchange_rounds = build_compression_rounds(plan.synchronization, grad_shard, num_ranks)
        if intra_node_size == 1:
            return exchange_rounds
        padded_bytes = intra_node_size * shard_elements * gradients.dtype_bytes
        return make_hierarchical(exchange_rounds, padded_bytes)

    def _bucket_rounds(self, bucket: GradBucket) -> tuple[CompressionRound, ...]:
        dtype_bytes = self.plan.grad_dtype_bytes
        return self._build_rounds(GradBuffer(bucket.size / dtype_bytes, dtype_bytes))

    def _rank_gradients(self, stages: tuple[LoweredStage, ...]) -> GradBuffer:
        plan = self.plan
        dtype_bytes = plan.grad_dtype_bytes
        matrices = (
            matrix
            for lowered in stages
            for layer in lowered.stage.layers
            for matrix in iter_weight_matrices(
                layer, plan.parallelism.tensor, is_tied_copy=plan.has_tied_embedding_copy
            )
        )
        num_elements = all_grads_as_bucket(plan, stages).size / dtype_bytes
        return GradBuffer(num_elements, dtype_bytes, tuple(matrices))


class CompressedPassEmitter(NamedTuple):
    """Emits a rank's passes, then compresses, exchanges and decompresses its gradients.

    Fields:
        rounds: The kernels and collectives that remain after the rank's last pass.
    """

    base_emitter: BucketedPassEmitter
    rounds: tuple[CompressionRound, ...]

    def skip_compute_only(self, start: int) -> int:
        """Return the index of the first pass from `start` that sends gradients or recomputes."""
        rank_schedule = self.base_emitter.step.schedule[self.base_emitter.rank]
        # The last pass is never skipped, because `emit` appends the exchange to it.
        return min(self.base_emitter.skip_compute_only(start), len(rank_schedule) - 1)

    @property
    def final_reduction_keys(self) -> tuple[Hashable, ...]:
        """The dependency key of the last op of the gradient exchange."""
        name = "compressed gradients" if self.rounds[-1].messages else "compression"
        return ((name, self.base_emitter.rank, len(self.rounds) - 1),)

    def emit(
        self, emitter: OpEmitter, action: Action, deps: tuple[Hashable, ...], *, host_waits: bool
    ) -> None:
        """Emit a pass, followed by the exchange if it is the rank's last pass."""
        self.base_emitter.emit(emitter, action, deps, host_waits=host_waits)
        if action == self.base_emitter.step.schedule[self.base_emitter.rank][-1]:
            self._emit_rounds(emitter, action)

    def try_skip_pair(self, forward: Action, backward: Action) -> tuple[Hashable, ...] | None:
        """Return the extra deps if the next two passes can overlap, else None."""
        return self.base_emitter.try_skip_pair(forward, backward)

    def _emit_rounds(self, emitter: OpEmitter, previous_key: Hashable) -> None:
        ranks = (self.base_emitter.rank,)
        for round_index, (kernels, messages) in enumerate(self.rounds):
            if kernels:
                key = ("compression", *ranks, round_index)
                name = f"compression {round_index} of rank {ranks[0]}"
                sequence = KernelSequence(name, "step", kernels)
                op = PendingOp("compression", ranks, "compute", sequence, (previous_key,))
                emitter.emit(key, op)
                previous_key = key
            # `final_reduction_keys` relies on these keys, and on which round has a message op.
            if messages or round_index < len(self.rounds) - 1:
                key = ("compressed gradients", *ranks, round_index)
                name = f"compressed gradients {round_index} of rank {ranks[0]}"
                sequence = KernelSequence(name, "message", messages)
                op = PendingOp("compressed gradients", ranks, "data", sequence, (previous_key,))
                emitter.emit(key, op)
                previous_key = key
