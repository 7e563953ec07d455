"""Krizhevsky's hybrid: data-parallel convolutions, model-parallel dense layers.

Each of d replicas runs the early layers on its own b samples. It holds 1 / d of the neurons of the
dense layers and computes them for all samples. Activations arrive, and their gradients return, in
chunks:

============  ==================  ==============  ===========  ==============
scheme        chunks              samples         activations  gradients
============  ==================  ==============  ===========  ==============
all-at-once   1                   d b             all-gather   reduce-scatter
in-turn       d, one per replica  b from one      broadcast    reduce
in-slices     d                   b / d from all  all-gather   reduce-scatter
============  ==================  ==============  ===========  ==============

A chunk runs forward and backward through the dense layers while the next one arrives. Between dense
layers, replicas all-gather activations and reduce-scatter their gradients. They also all-gather the
logits. Non-GEMM operators other than the loss run on the local shard.

The host synchronizes once per chunk to read its loss. Weights are updated once per step or after
every chunk.

Limits: on every replica, the backward pass of the early layers waits for the last chunk. On a
routed network, all chunks originate at the first replica.

Source: Krizhevsky, arXiv:1404.5997, section 4 (from memory); cuda-convnet2's wiki, MultiGPU.md, for
the d small passes and `updatePeriod` (as quoted in notes on it).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Linear, Operator
from rehearsal.simulator.lowering.layers.layer_passes import grad_accumulation_kernel
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.planning.model_setup.layer_settings import (
    get_dense_linear,
    neuron_split_layers,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import (
    HostTask,
    KernelSequence,
    Message,
    Pattern,
    Repeat,
    SequenceItem,
)
from rehearsal.units import Bytes, Count

_INPUT_COLLECTIVE: dict[str, Pattern] = {
    "all-at-once": "all-gather",
    "in-turn": "broadcast",
    "in-slices": "all-gather",
}
_GRAD_COLLECTIVE: dict[str, Pattern] = {
    "all-at-once": "reduce-scatter",
    "in-turn": "reduce",
    "in-slices": "reduce-scatter",
}


@dataclass(frozen=True, slots=True, eq=False)
class DenseChunks:
    """One replica's work and memory in the model-parallel dense layers.

    The samples of all replicas go through these layers in `num_chunks` chunks.

    Fields:
        input_comm, grad_comm: Deliver a chunk's input and return its gradient.
        sequence: A chunk's forward and backward pass, and any weight update.
        activation_bytes: One chunk's activations plus the next chunk's input.
    """

    layers: tuple[Layer, ...]
    num_chunks: int
    input_comm: KernelSequence
    grad_comm: KernelSequence
    sequence: KernelSequence
    num_params: Count
    updates_per_chunk: bool
    activation_bytes: Bytes


class _OperatorShard(NamedTuple):
    """An operator of a model-parallel dense layer, as sharded on one replica.

    Fields:
        gathered_bytes: Size of the all-gather before the operator, or 0.
        scatters_input_grad: Whether a reduce-scatter of that size follows its dgrad.
    """

    operator: Operator
    shard: ShardSpec
    gathered_bytes: Bytes = 0.0
    scatters_input_grad: bool = False


def build_dense_chunks(plan: ResolvedPlan) -> DenseChunks | None:
    """Lower the model-parallel dense layers, or return None if there are none."""
    layers = neuron_split_layers(plan.parallelism, plan.built_model)
    if not layers:
        return None
    rule = plan.layer_settings(layers[0]).neuron_split_rule
    assert rule is not None, "some layers are split by neurons"
    scheme = rule.scheme or "in-turn"
    dp_size = plan.parallelism.data

    # Every rank computes its output features for the samples of all ranks: in one chunk, or in one
    # chunk of a micro-batch's size per rank.
    is_single_chunk = scheme == "all-at-once"
    dtype_bytes = plan.dtype_bytes
    shard = ShardSpec(
        samples=plan.batch.micro * (dp_size if is_single_chunk else 1),
        dtype_bytes=dtype_bytes,
        grad_dtype_bytes=plan.grad_dtype_bytes,
    )
    operator_shards = _shard_operators(layers, shard, dp_size)
    num_params = sum(operator_shard.operator.parameters for operator_shard in operator_shards)
    input_bytes = dtype_bytes * shard.samples * _get_linear(layers[0]).in_features

    items = _build_chunk_passes(operator_shards)
    updates_per_chunk = rule.updates == "each-portion"
    if updates_per_chunk:
        items = (*items, plan.optimizer.build_kernel("update", num_params))
    num_chunks = 1 if is_single_chunk else dp_size
    saved_bytes = sum(
        operator_shard.operator.saved_bytes(operator_shard.shard)
        for operator_shard in operator_shards
    )
    if num_chunks > 1:  # the next chunk's input arrives while this one is computed
        saved_bytes += input_bytes
    return DenseChunks(
        layers,
        num_chunks,
        _chunk_message("activations", _INPUT_COLLECTIVE[scheme], input_bytes),
        _chunk_message("activation gradients", _GRAD_COLLECTIVE[scheme], input_bytes),
        KernelSequence("dense-layer chunk", "forward", items),
        num_params,
        updates_per_chunk,
        activation_bytes=saved_bytes,
    )


def without_dense_layers(model: Model, dense_chunks: DenseChunks | None) -> Model:
    """Return the model without its model-parallel dense layers."""
    if dense_chunks is None:
        return model
    return replace(model, layers=model.layers[: -len(dense_chunks.layers)])


def emit_dense_chunks(
    emitter: OpEmitter, dense_chunks: DenseChunks, forward: Action, rank: int
) -> None:
    """Emit the dense layers' work after a forward pass, in chunks with prefetched inputs."""
    _emit_chunk_input(emitter, dense_chunks, forward, rank, 0)
    for chunk_index in range(dense_chunks.num_chunks):
        if chunk_index + 1 < dense_chunks.num_chunks:
            _emit_chunk_input(emitter, dense_chunks, forward, rank, chunk_index + 1)
        name = f"dense-layer chunk {chunk_index} of {forward}"
        key = ("chunk", forward, chunk_index)
        input_key = ("chunk input", forward, chunk_index)
        sequence = dense_chunks.sequence
        op = PendingOp(name, (rank,), "compute", sequence, (input_key,), host_waits=True)
        emitter.emit(key, op)
        grad_op = PendingOp(f"gradients of {name}", (rank,), "data", dense_chunks.grad_comm, (key,))
        emitter.emit(("chunk grads", forward, chunk_index), grad_op)


def dense_chunk_deps(dense_chunks: DenseChunks, backward: Action) -> tuple[object, ...]:
    """Return the gradient messages that the early layers' backward pass waits for."""
    forward = backward._replace(kind="F")
    return tuple(("chunk grads", forward, index) for index in range(dense_chunks.num_chunks))


def _emit_chunk_input(
    emitter: OpEmitter, dense_chunks: DenseChunks, forward: Action, rank: int, chunk_index: int
) -> None:
    name = f"arrival of dense-layer chunk {chunk_index} of {forward}"
    op = PendingOp(name, (rank,), "data", dense_chunks.input_comm, (forward,))
    emitter.emit(("chunk input", forward, chunk_index), op)


def _chunk_message(name: str, pattern: Pattern, size: Bytes) -> KernelSequence:
    message = Message(f"{name} {pattern}", pattern, "data", size)
    return KernelSequence(f"{name} chunk", "message", (message,))


def _get_linear(layer: Layer) -> Linear:
    linear = get_dense_linear(layer)
    assert linear is not None
    return linear


def _shard_operators(
    layers: tuple[Layer, ...], shard: ShardSpec, dp_size: int
) -> list[_OperatorShard]:
    """Return one replica's shard of each operator, in forward order.

    The first GEMM receives its full input. Later GEMMs and the loss all-gather theirs.
    """
    local_shard = replace(shard, samples=shard.samples / dp_size)
    first_linear, last_linear = _get_linear(layers[0]), _get_linear(layers[-1])
    logits_bytes = shard.dtype_bytes * shard.samples * last_linear.out_features
    operator_shards: list[_OperatorShard] = []
    for operator in (op for layer in layers for op in layer.operators):
        if isinstance(operator, Linear):
            sharded_linear = replace(operator, out_features=operator.out_features // dp_size)
            gathers = operator is not first_linear
            size = shard.dtype_bytes * shard.samples * operator.in_features if gathers else 0.0
            operator_shards.append(_OperatorShard(sharded_linear, shard, size, gathers))
        # The operator after the last GEMM is the loss, which needs all logits.
        elif operator_shards and operator_shards[-1].operator.name == last_linear.name:
            operator_shards.append(_OperatorShard(operator, shard, logits_bytes))
        else:
            operator_shards.append(_OperatorShard(operator, local_shard))
    return operator_shards


def _build_chunk_passes(operator_shards: list[_OperatorShard]) -> tuple[SequenceItem, ...]:
    """Build the forward and backward kernels of the dense layers for one chunk of samples."""
    forward: list[SequenceItem] = []
    backward: list[SequenceItem] = []
    for operator, shard, gathered_bytes, _ in operator_shards:
        if gathered_bytes:
            forward.append(_operator_message(operator, "all-gather", gathered_bytes))
        forward += operator.forward(shard)
    for operator, shard, gathered_bytes, scatters_input_grad in reversed(operator_shards):
        backward += operator.backward_input(shard)
        if scatters_input_grad:
            backward.append(_operator_message(operator, "reduce-scatter", gathered_bytes))
        backward += operator.backward_weight(shard)
        if operator.parameters:
            backward.append(grad_accumulation_kernel(operator, shard))
    loss = HostTask("chunk loss", "pass")
    # A `Repeat` of 1 only switches these kernels to the backward phase.
    return (loss, *forward, Repeat(tuple(backward), 1, "backward"))


def _operator_message(operator: Operator, pattern: Pattern, size: Bytes) -> Message:
    return Message(f"{operator.name} {pattern}", pattern, "data", size)
