"""Emit the end of a step: gradient reduction, gradient norm and optimizer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from functools import partial
from itertools import chain
from math import ceil

from rehearsal.models.kernel_work import gemm_kernel, memory_kernel
from rehearsal.simulator.lowering.data_parallel.embedding_tables import (
    iter_embedding_update_kernels,
)
from rehearsal.simulator.lowering.data_parallel.muon import iter_muon_items
from rehearsal.simulator.lowering.data_parallel.scheme_selection import DataParallelScheme
from rehearsal.simulator.lowering.layers.library_calls import compute_walk_cost
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.pipeline_passes import StepContext
from rehearsal.simulator.lowering.stage_lowering import (
    LoweredStage,
    count_params_by_zero_stage,
    get_rank_stages,
    get_stage_layers,
)
from rehearsal.simulator.lowering.stage_partition import (
    ParamCounts,
    count_tied_params,
    count_tp_replicated_params,
    sum_by_zero_stage,
)
from rehearsal.simulator.planning.precision.dtype_sizes import GRAD_NORM_BYTES, get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import (
    HostTask,
    KernelSequence,
    MeasuredKernels,
    Message,
    SequenceItem,
)
from rehearsal.units import Bytes, Count


def emit_gradient_sync(
    emitter: OpEmitter,
    scheme: DataParallelScheme,
    step: StepContext,
    rank: int,
    overlapped_keys: tuple[Hashable, ...],
) -> None:
    """Emit the gradient reductions that follow a rank's last backward pass.

    They also wait for `overlapped_keys`, the reductions that overlapped the passes.
    """
    rank_stages = get_rank_stages(step.stages, rank)
    # Pushes and pulls contain their rank. Other messages depend only on the layers.
    cache_key = ("gradients", get_stage_layers(rank_stages) if scheme.updates_on_devices else rank)
    items = emitter.get_or_build_items(
        cache_key, lambda: _post_backward_reductions(scheme, step.plan, rank_stages)
    )
    sequence = KernelSequence(f"gradients of rank {rank}", "message", items)
    deps = (*step.pass_graph.last_grad_passes(rank), *overlapped_keys)
    emitter.emit(("gradients", rank), PendingOp("gradients", (rank,), "data", sequence, deps))


def _post_backward_reductions(
    scheme: DataParallelScheme, plan: ResolvedPlan, rank_stages: tuple[LoweredStage, ...]
) -> tuple[SequenceItem, ...]:
    parallelism = plan.parallelism
    items: list[SequenceItem] = []
    reduces_on_gpus = scheme.updates_on_devices  # not with parameter servers
    if parallelism.sequence and not plan.traits.uses_torch_tp and reduces_on_gpus:
        replicated_params = sum_by_zero_stage(
            (
                plan.layer_settings(layer).zero_stage,
                ParamCounts(count * count_tp_replicated_params(layer)),
            )
            for layer, count in Counter(chain(*get_stage_layers(rank_stages))).items()
        )
        grad_bytes = _reduced_grad_bytes(scheme, plan, replicated_params)
        items.append(Message("norm-layer gradients", "all-reduce", "tensor", grad_bytes))
    return (*items, *scheme.post_backward_messages(rank_stages))


def emit_mirrored_stage_all_reduces(
    emitter: OpEmitter, scheme: DataParallelScheme, step: StepContext
) -> None:
    """Emit the gradient all-reduce between pipeline ranks that hold copies of a stage."""
    rank_pairs = {lowered.ranks for lowered in step.stages if len(lowered.ranks) > 1}
    for rank_pair in sorted(rank_pairs):
        first_rank, second_rank = rank_pair
        params_by_zero_stage = count_params_by_zero_stage(get_rank_stages(step.stages, first_rank))
        grad_bytes = _reduced_grad_bytes(scheme, step.plan, params_by_zero_stage)
        message = Message("copies", "all-reduce", "pipeline", grad_bytes, (first_rank, second_rank))
        name = f"tied weights of ranks {first_rank} and {second_rank}"
        sequence = KernelSequence(name, "message", (message,))
        deps = tuple(("gradients", rank) for rank in rank_pair)
        emitter.emit(("copies", rank_pair), PendingOp("copies", rank_pair, "data", sequence, deps))
        emitter.cross_stage_keys.append(("copies", rank_pair))


def emit_tied_embedding_all_reduce(
    emitter: OpEmitter,
    scheme: DataParallelScheme,
    plan: ResolvedPlan,
    stages: tuple[LoweredStage, ...],
) -> None:
    """Emit the all-reduce of tied embedding gradients across the end stages."""
    parallelism = plan.parallelism
    tied_params = sum_by_zero_stage(
        (
            plan.layer_settings(layer).zero_stage,
            ParamCounts(count_tied_params(layer, parallelism.tensor)),
        )
        for layer in stages[-1].stage.layers
        if layer.tied_to is not None
    )
    if not plan.has_tied_embedding_copy or not tied_params:
        return
    grad_bytes = _reduced_grad_bytes(scheme, plan, tied_params)
    training = plan.training
    if training.traits.reduces_tied_grads_uncast and training.precision == "fp16":
        # DeepSpeed's `_exec_reduce_tied_grads` passes `weight.grad` itself.
        grad_bytes *= plan.dtype_bytes / plan.grad_dtype_bytes
    message = Message("tied embedding", "all-reduce", "embedding", grad_bytes)
    sequence = KernelSequence("tied embedding", "message", (message,))
    end_ranks = (0, plan.parallelism.pipeline - 1)
    deps = tuple(("gradients", rank) for rank in end_ranks)
    emitter.emit("embedding", PendingOp("tied embedding", end_ranks, "data", sequence, deps))
    emitter.cross_stage_keys.append("embedding")


def _reduced_grad_bytes(
    scheme: DataParallelScheme, plan: ResolvedPlan, params_by_zero_stage: Mapping[int, ParamCounts]
) -> Bytes:
    """Return the bytes of one GPU's shard of the reduced gradients."""
    return sum(
        plan.grad_dtype_bytes * counts.num_params / scheme.num_grad_shards(zero_stage)
        for zero_stage, counts in params_by_zero_stage.items()
    )


def emit_gradient_norm(emitter: OpEmitter, scheme: DataParallelScheme, plan: ResolvedPlan) -> None:
    """Emit the all-reduce of the gradient norm, which synchronizes all ranks.

    Ranks with sharded gradients first reduce the squared norms of their shards. With parameter
    servers the op is only a barrier.
    """
    parallelism = plan.parallelism
    ranks = tuple(range(parallelism.pipeline))
    deps: tuple[Hashable, ...] = tuple(("gradients", rank) for rank in ranks)
    if scheme.has_sharded_grad_norm:
        deps = tuple(_emit_sharded_grad_norm(emitter, rank) for rank in ranks)
    deps = (*deps, *emitter.cross_stage_keys)
    items: tuple[SequenceItem, ...] = ()
    if parallelism.pipeline * parallelism.tensor > 1 and scheme.updates_on_devices:
        items = (Message("gradient norm", "all-reduce", "model", GRAD_NORM_BYTES),)
    sequence = KernelSequence("gradient norm", "message", items)
    emitter.emit("norm", PendingOp("gradient norm", ranks, "compute", sequence, deps))


def _emit_sharded_grad_norm(emitter: OpEmitter, rank: int) -> Hashable:
    """Emit the all-reduce of a rank's gradient norm across its shard group."""
    message = Message("gradient norm", "all-reduce", "shard", GRAD_NORM_BYTES)
    name = "sharded gradient norm"
    sequence = emitter.get_sequence(name, name, "message", message)
    key = (name, rank)
    deps = _optimizer_deps(emitter, rank)
    emitter.emit(key, PendingOp(name, (rank,), "compute", sequence, deps))
    return key


def _optimizer_deps(emitter: OpEmitter, rank: int) -> tuple[Hashable, ...]:
    # With post-validation there is no norm op to wait for.
    if "norm" in emitter.pending_ops:
        return ("norm",)
    cross_stage_deps = (
        key for key in emitter.cross_stage_keys if rank in emitter.pending_ops[key].ranks
    )
    return (("gradients", rank), *cross_stage_deps)


def emit_optimizer_steps(
    emitter: OpEmitter,
    scheme: DataParallelScheme,
    plan: ResolvedPlan,
    stages: tuple[LoweredStage, ...],
) -> None:
    """Emit each rank's optimizer step and any all-gather or broadcast of the new weights.

    The step waits for the global gradient norm or, with `training.post_validation`, only for the
    rank's own gradients.
    """
    for rank in range(plan.parallelism.pipeline):
        rank_stages = get_rank_stages(stages, rank)
        build_items = partial(_build_optimizer_items, scheme, plan, rank_stages)
        items = emitter.get_or_build_items(
            ("optimizer", get_stage_layers(rank_stages)), build_items
        )
        sequence = KernelSequence(f"optimizer of rank {rank}", "step", items)
        deps = _optimizer_deps(emitter, rank)
        op = PendingOp("optimizer", (rank,), "compute", sequence, deps, host_waits=True)
        emitter.emit(("optimizer", rank), op)
        scheme.emit_param_sync(emitter, stages, rank)


def _build_optimizer_items(
    scheme: DataParallelScheme, plan: ResolvedPlan, rank_stages: tuple[LoweredStage, ...]
) -> tuple[SequenceItem, ...]:
    """Build the kernels and CPU work of one rank's optimizer step."""
    if plan.stage_times is not None and plan.stage_times.optimizer is not None:
        return (MeasuredKernels("optimizer", plan.stage_times.optimizer),)
    training = plan.training
    params_by_zero_stage = count_params_by_zero_stage(rank_stages)
    num_params = scheme.num_updated_params(params_by_zero_stage)
    for lowered in rank_stages:
        # Dense layers that update after every chunk have already done so.
        if lowered.dense_chunks and lowered.dense_chunks.updates_per_chunk:
            num_params -= lowered.dense_chunks.num_params

    # The host's bookkeeping around a step takes time wherever the update runs.
    walk_cost = compute_walk_cost(plan, chain(*get_stage_layers(rank_stages)))
    items: list[SequenceItem] = [HostTask("step", kind="step", walk_cost=walk_cost)]
    if scheme.updates_on_devices and training.has_cpu_optimizer:
        items.append(build_cpu_optimizer_step(plan, num_params))
    if scheme.updates_on_devices and (gpu_fraction := 1 - training.cpu_update_fraction):
        function = f"{training.optimizer} optimizer"
        items.append(plan.optimizer.build_kernel("optimizer", num_params * gpu_fraction, function))
        if training.optimizer == "muon":
            items += iter_muon_items(plan, rank_stages)
        items += _iter_projection_gemms(plan, num_params * gpu_fraction)
    if training.ema:
        items.append(_build_ema_update(scheme, plan, params_by_zero_stage))
    items += iter_embedding_update_kernels(plan, [lowered.stage for lowered in rank_stages])
    return tuple(items)


def _iter_projection_gemms(plan: ResolvedPlan, num_updated: Count) -> Iterator[SequenceItem]:
    """Yield a GPU's share of the GEMMs that project gradients, and GaLore's updates back."""
    optimizer = plan.optimizer
    if (projection := optimizer.projection) is None:
        return
    dtype_bytes = get_dtype_bytes(optimizer.state_precision)
    for (short_side, long_side, rank), count in projection.matrices:
        batch = ceil(count * num_updated / projection.num_params)
        shapes = [(rank, short_side)]
        if optimizer.rule.projection == "svd":  # APOLLO only scales the whole gradient
            shapes.append((short_side, rank))
        for rows, inner in shapes:
            yield gemm_kernel(
                "gradient projection",
                rows=rows,
                columns=long_side,
                inner=inner,
                batch=batch,
                dtype_bytes=dtype_bytes,
            )


def _build_ema_update(
    scheme: DataParallelScheme, plan: ResolvedPlan, params_by_zero_stage: Mapping[int, ParamCounts]
) -> SequenceItem:
    """Build the `lerp` that reads the weights and their moving average, and writes the average."""
    # Only ZeRO-3 shards the stored weights.
    num_stored = sum(
        scheme.num_updated_params({zero_stage: counts}) if zero_stage == 3 else counts.num_params
        for zero_stage, counts in params_by_zero_stage.items()
    )
    bytes_accessed = 3 * ema_bytes(plan) * num_stored
    if plan.training.offload_parameters:
        return HostTask("EMA update", "update", host_bytes_accessed=bytes_accessed)
    return memory_kernel("EMA update", bytes_accessed)


def ema_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the bytes per parameter of the weights' moving average, which clones them.

    It therefore has their stored dtype, and is sharded only as they are.

    Source: diffusers 0.43, `EMAModel`; torchtitan 0.4.0, `components/optim/ema.py`.
    """
    return float(plan.training.ema * get_dtype_bytes(plan.param_precision))


def build_cpu_optimizer_step(plan: ResolvedPlan, num_params: Count) -> HostTask:
    """Build the CPU update of the offloaded share of `num_params`, including both transfers."""
    training = plan.training
    num_params *= training.offload_fraction
    num_copied_back = 0.0 if training.offload_parameters else num_params
    return HostTask(
        "CPU optimizer step",
        "update",
        d2h_bytes=get_dtype_bytes(training.gradient_precision) * num_params,
        h2d_bytes=get_dtype_bytes(training.precision) * num_copied_back,
        host_bytes_accessed=plan.optimizer.cpu_bytes_accessed * num_params,
    )
