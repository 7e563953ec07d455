"""Build one rank's pipeline stages and apply the plan's parallelism to them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy
from torch.distributed.tensor import DTensor, Shard

from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.models import (
    LayerModule,
    ModelModule,
    StageModule,
    build_module,
    get_loss_function,
)
from rehearsal.calibration.backend.models.initialization import (
    allocate_parameters,
    fill_parameters,
    get_shard_window,
    iter_init_specs,
    keep_chunk,
)
from rehearsal.calibration.backend.models.matmul import LinearModule
from rehearsal.calibration.backend.models.model_module import materialize_module
from rehearsal.calibration.backend.parallelism import tensor_parallel
from rehearsal.calibration.backend.parallelism.column_parallel_dense import (
    apply_feature_sharding,
)
from rehearsal.calibration.backend.parallelism.context_parallel import (
    apply_context_parallel,
    run_on_full_sequence,
    shard_sequence_positions,
)
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup, wrap_in_ddp
from rehearsal.calibration.backend.parallelism.expert_parallel import (
    ExpertGroups,
    apply_expert_parallel,
    iter_expert_weights,
    set_router_positions,
)
from rehearsal.calibration.backend.parallelism.fsdp import (
    ExpertFsdpConfig,
    FsdpConfig,
    apply_fsdp,
    get_unsharded_layers,
)
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.calibration.backend.parallelism.spatial_partitioning import (
    apply_spatial_partitioning,
    keep_patch_filters,
)
from rehearsal.calibration.backend.parallelism.ulysses import apply_ulysses
from rehearsal.calibration.backend.training.fixed_point import FIXED_POINT_DTYPES
from rehearsal.calibration.backend.training.mixed_precision import set_grad_dtype
from rehearsal.calibration.backend.training.objective_training import (
    ObjectiveLossFn,
    ReferenceHooks,
    has_objective_loss,
    reference_seed,
)
from rehearsal.calibration.backend.training.training_task import TORCH_DTYPE_NAMES, TrainingTask
from rehearsal.models.model import Model
from rehearsal.simulator.lowering.layers.recompute_early_stop import (
    operators_until_early_stop,
    uses_early_stop,
)
from rehearsal.simulator.planning.model_setup.layer_settings import (
    balances_context,
    neuron_split_layers,
    resolve_layer_settings,
)
from rehearsal.simulator.planning.post_training.objectives import reference_shares_weights
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.primitives.workload import Axis

TORCH_DTYPES: dict[str, torch.dtype] = {
    name: getattr(torch, dtype_name) for name, dtype_name in TORCH_DTYPE_NAMES.items()
}


ShardDims = tuple[tuple[Axis, int], ...]
"""The `(mesh axis, tensor dimension)` pairs along which a parameter is sharded."""


def grad_norm_parameter_ids(local_model: LocalModel, groups: ProcessGroups) -> set[int]:
    """Return the `id`s of the parameters that this rank counts in the global gradient norm."""
    has_embedding_copy = local_model.tied_embedding_name is not None and groups.pp_rank > 0
    # Both halves of the pipeline hold every stage, so only the first half counts.
    if groups.has_group("copies") and 2 * groups.pp_rank >= groups.dims.pipeline:
        return set()
    unsharded_ids = {
        id(parameter) for layer in local_model.unsharded_parameters for parameter in layer
    }
    counts_unsharded = not unsharded_ids or dist.get_rank(groups.group("shard")) == 0
    return {
        id(parameter)
        for name, parameter in local_model.parameters().items()
        if (name in local_model.shard_dims or groups.tp_rank == 0)
        and not (has_embedding_copy and name == local_model.tied_embedding_name)
        and (counts_unsharded or id(parameter) not in unsharded_ids)
    }


def gather_full_parameters(local_model: LocalModel, groups: ProcessGroups) -> dict[str, Any]:
    """Gather the unsharded parameters as NumPy arrays, by name."""
    arrays_by_name = {}
    for name, parameter in local_model.parameters().items():
        full_weight = parameter.detach()
        if isinstance(full_weight, DTensor):
            full_weight = full_weight.full_tensor()
        shard_dims = local_model.shard_dims.get(name, ())
        window = get_shard_window(parameter)
        if window.rows is not None:  # a patch of a locally connected layer
            patch = full_weight[: len(window.rows)]
            full_weight = full_weight.new_zeros(window.shape)
            full_weight[list(window.rows)] = patch
            dist.all_reduce(full_weight, group=groups.group("tensor"))
            shard_dims = ()
        for axis, dim in reversed(shard_dims):
            group = groups.group(axis)
            shards = [torch.empty_like(full_weight) for _ in range(group.size())]
            dist.all_gather(shards, full_weight.contiguous(), group=group)
            full_weight = torch.cat(shards, dim)
        arrays_by_name[name] = full_weight.float().cpu().numpy()
    return arrays_by_name


class LocalStage(NamedTuple):
    """One virtual pipeline stage on this rank.

    Fields:
        stage_index: Index among the virtual stages of all ranks.
        chunk: The stage's layers.
        module: The module to call: `chunk`, or its DDP wrapper.
    """

    stage_index: int
    chunk: StageModule
    module: nn.Module


@dataclass(frozen=True, slots=True)
class LocalModel:
    """The pipeline stages and parameter shards of the model that this rank holds.

    Fields:
        model: The simulator's description of the full model.
        shard_dims: `(mesh axis, tensor dimension)` pairs of each sharded parameter, by name.
        tied_embedding_name: Name of the tied embedding, if another rank has a copy.
        expert_parameters: Weights that expert parallelism shards.
        neuron_sharded_layers: Final dense layers whose output features are sharded across
            data-parallel ranks.
        unsharded_parameters: Parameters that FSDP ignores, by layer, last layer first.
    """

    model: Model
    stages: tuple[LocalStage, ...]
    shard_dims: Mapping[str, ShardDims]
    tied_embedding_name: str | None
    expert_parameters: list[nn.Parameter]
    neuron_sharded_layers: StageModule | None = None
    unsharded_parameters: Sequence[Sequence[nn.Parameter]] = ()

    def parameters(self) -> dict[str, nn.Parameter]:
        """Return parameters by their names in the full model, tied ones only once."""
        by_name: dict[str, nn.Parameter] = {}
        for stage in self.stages:
            by_name |= dict(stage.chunk.named_parameters())
        if self.neuron_sharded_layers is not None:
            by_name |= dict(self.neuron_sharded_layers.named_parameters())
        name_by_parameter: dict[nn.Parameter, str] = {}
        for name, parameter in by_name.items():
            name_by_parameter.setdefault(parameter, name)
        return {name: parameter for parameter, name in name_by_parameter.items()}


def build_local_model(
    task: TrainingTask,
    groups: ProcessGroups,
    transport: GradientTransport | None = None,
    progress: Callable[[str], None] = lambda _: None,
    *,
    is_frozen: bool = False,
) -> LocalModel:
    """Build this rank's stages and wrap them for data parallelism.

    The model is built and sharded on `meta`, so only this rank's shard is allocated.

    Args:
        transport: Custom all-reduce for gradients. Defaults to the backend's.
        progress: Heartbeat callback, called for every initialized tensor.
        is_frozen: Whether the model is a reference, which has no gradients.
    """
    plan = task.plan
    parallelism = plan.parallelism
    model = plan.built_model
    param_dtype = TORCH_DTYPES[plan.param_precision]
    full_module = build_module(model, dtype=param_dtype, device="meta", dropout=task.dropout)
    for parameter in full_module.parameters():
        if is_frozen or not parameter.requires_grad:
            parameter.requires_grad = False
            parameter.data = parameter.data.to(TORCH_DTYPES[plan.training.precision])
    chunks = {
        stage_index: StageModule(full_module, range(*task.stage_layer_ranges[stage_index]))
        for stage_index, ranks in enumerate(parallelism.placement)
        if groups.pp_rank in ranks
    }
    shard_dims: dict[str, ShardDims] = {}
    for chunk in chunks.values():
        shard_dims |= parallelize_chunk(chunk, plan, groups)
    tied_name = _find_tied_embedding(full_module, chunks, plan)
    feature_sharded_layers = _shard_final_layers_by_feature(full_module, plan, groups)
    local_chunks = list(chunks.values())
    if feature_sharded_layers is not None:
        shard_dims |= {
            name: (("data", 0),) for name, _ in feature_sharded_layers.named_parameters()
        }
        local_chunks.append(feature_sharded_layers)
    # Collect these before FSDP replaces the parameters with DTensors.
    init_specs = [init_spec for chunk in local_chunks for init_spec in iter_init_specs(chunk)]
    is_fsdp = parallelism.zero == 3 and parallelism.num_replicas > 1
    for chunk in chunks.values():
        if is_fsdp and any(True for _ in chunk.parameters()):
            apply_fsdp(chunk, _build_fsdp_config(plan, groups, transport))
    allocate_parameters(init_specs, task.device)
    # Fake tensors have no values to initialize.
    if not task.is_dry_run:
        fill_parameters(init_specs, task.seed, progress)
    if not is_fsdp:
        _apply_mixed_precision(local_chunks, plan)
    experts = _expert_parameters(chunks.values(), parallelism)
    stages = tuple(
        LocalStage(stage_index, chunk, _maybe_wrap_in_ddp(chunk, task, groups, transport, experts))
        for stage_index, chunk in chunks.items()
    )
    unsharded = _unsharded_parameters(chunks.values(), parallelism) if is_fsdp else []
    return LocalModel(
        model, stages, shard_dims, tied_name, experts, feature_sharded_layers, unsharded
    )


def build_reference_task(task: TrainingTask) -> TrainingTask | None:
    """Return the task that builds the reference model; None if it has no weights of its own."""
    plan = task.plan
    if not task.reference_layer_ranges or reference_shares_weights(plan.model, plan.training):
        return None
    return replace(
        task,
        plan=derive_role_plan(plan, "reference"),
        stage_layer_ranges=task.reference_layer_ranges,
        reference_layer_ranges=(),
        seed=reference_seed(plan, task.seed),
        dropout=0.0,
    )


def attach_reference(
    task: TrainingTask, policy: LocalModel, groups: ProcessGroups, progress: Callable[[str], None]
) -> list[nn.Parameter]:
    """Make each stage also run the plan's reference model; return that model's own weights."""
    reference_task = build_reference_task(task)
    if reference_task is None:
        if task.reference_layer_ranges:
            for stage in policy.stages:
                ReferenceHooks(stage.chunk, None)
        return []
    reference = build_local_model(reference_task, groups, None, progress, is_frozen=True)
    for stage, frozen_stage in zip(policy.stages, reference.stages, strict=True):
        ReferenceHooks(stage.chunk, frozen_stage.chunk)
    return list(reference.parameters().values())


def _expert_parameters(
    chunks: Iterable[StageModule], parallelism: ParallelismSection
) -> list[nn.Parameter]:
    """Return the trainable expert weights that expert parallelism shards."""
    layers = [layer for chunk in chunks for layer in get_layers(chunk)]
    sharded_layers = [
        layer for layer in layers if resolve_layer_settings(parallelism, layer.layer).ep_size > 1
    ]
    return [weight for weight, _ in iter_expert_weights(sharded_layers) if weight.requires_grad]


def reduces_in_buckets(plan: ResolvedPlan) -> bool:
    """Return whether gradient buckets are all-reduced during the backward pass."""
    parallelism = plan.parallelism
    has_full_gradients = not parallelism.zero or plan.data_parallel.uses_zero_redundancy
    is_all_reduced = (
        parallelism.num_replicas > 1 and has_full_gradients and not plan.data_parallel.uses_servers
    )
    return is_all_reduced and plan.synchronization.overlap


def encodes_gradients(plan: ResolvedPlan) -> bool:
    """Return whether unsharded gradients are compressed or fixed-point when all-reduced."""
    if plan.training.precision in FIXED_POINT_DTYPES:
        return plan.parallelism.num_replicas > 1
    return plan.data_parallel.uses_compression and (
        not plan.parallelism.zero or plan.data_parallel.uses_zero_redundancy
    )


def uses_ddp(task: TrainingTask) -> bool:
    """Return whether torch's DDP all-reduces the gradients, rather than `GradientBuckets`.

    DDP cannot be used with a backward pass split into input and weight gradients, with gradients
    wider than the parameters, or on a dry run's fake tensors. It also rebuilds its buckets, which
    would invalidate the error feedback of gradient compression.
    """
    plan = task.plan
    grad_dtype = TORCH_DTYPES[plan.training.gradient_precision]
    has_wider_gradients = grad_dtype.itemsize > TORCH_DTYPES[plan.param_precision].itemsize
    has_split_backward = SCHEDULES[plan.parallelism.schedule].splits_backward
    needs_custom_buckets = (
        has_split_backward or has_wider_gradients or task.is_dry_run or encodes_gradients(plan)
    )
    return reduces_in_buckets(plan) and not needs_custom_buckets


def _maybe_wrap_in_ddp(
    chunk: StageModule,
    task: TrainingTask,
    groups: ProcessGroups,
    transport: GradientTransport | None,
    experts: Sequence[nn.Parameter],
) -> nn.Module:
    plan = task.plan
    if not (uses_ddp(task) and any(parameter.requires_grad for parameter in chunk.parameters())):
        return chunk
    replica_group = ReplicaGroup(groups.group("data"), transport)
    grad_dtype = TORCH_DTYPES[plan.training.gradient_precision]
    return wrap_in_ddp(chunk, replica_group, plan.synchronization.bucket, grad_dtype, experts)


def _apply_mixed_precision(chunks: Iterable[StageModule], plan: ResolvedPlan) -> None:
    """Set the compute and gradient dtypes, as `MixedPrecisionPolicy` does for FSDP."""
    compute_dtype = TORCH_DTYPES[plan.training.precision]
    for chunk in chunks:
        set_grad_dtype(TORCH_DTYPES[plan.training.gradient_precision], chunk.parameters())
        if compute_dtype != TORCH_DTYPES[plan.param_precision]:
            for layer in get_layers(chunk):
                layer.autocast_dtype = compute_dtype


def _unsharded_parameters(
    chunks: Iterable[StageModule], parallelism: ParallelismSection
) -> list[list[nn.Parameter]]:
    """Return the trainable parameters that FSDP ignores, by layer, last layer first."""
    layers = [layer for chunk in chunks for layer in get_unsharded_layers(chunk, parallelism)]
    trainable_by_layer = (
        [parameter for parameter in layer.parameters() if parameter.requires_grad]
        for layer in reversed(layers)
    )
    return [parameters for parameters in trainable_by_layer if parameters]


def _build_fsdp_config(
    plan: ResolvedPlan, groups: ProcessGroups, transport: GradientTransport | None
) -> FsdpConfig:
    parallelism = plan.parallelism
    training = plan.training
    reduce_precision = plan.synchronization.compression or training.gradient_precision
    dtypes = (TORCH_DTYPES[training.precision], TORCH_DTYPES[reduce_precision])
    has_own_all_reduce = transport is not None and groups.has_group("replicate")
    return FsdpConfig(
        mesh=groups.fsdp_mesh("self" if has_own_all_reduce else "replicate"),
        replicas=ReplicaGroup(groups.group("replicate"), transport) if has_own_all_reduce else None,
        policy=MixedPrecisionPolicy(*dtypes),
        parallelism=parallelism,
        experts=ExpertFsdpConfig(groups.device_mesh("expert-data"), parallelism.num_replicas)
        if parallelism.expert > 1
        else None,
    )


def _shard_final_layers_by_feature(
    network: ModelModule, plan: ResolvedPlan, groups: ProcessGroups
) -> StageModule | None:
    """Shard the last dense layers by output feature over the DP ranks, if the plan asks."""
    num_sharded_layers = len(neuron_split_layers(plan.parallelism, network.model))
    if not num_sharded_layers:
        return None
    num_model_layers = len(network.layers)
    chunk = StageModule(network, range(num_model_layers - num_sharded_layers, num_model_layers))
    apply_feature_sharding(get_layers(chunk), groups.group("data"))
    return chunk


def get_layers(chunk: StageModule) -> list[LayerModule]:
    """Return the layers of a model chunk in forward order."""
    return [layer for layer in chunk.layers.values() if isinstance(layer, LayerModule)]


def parallelize_chunk(
    chunk: StageModule, plan: ResolvedPlan, groups: ProcessGroups
) -> dict[str, ShardDims]:
    """Apply TP, EP, CP and checkpointing to a model chunk; return shard dims by parameter."""
    parallelism = plan.parallelism
    layers = get_layers(chunk)
    shard_dims: dict[str, ShardDims] = {}
    name_by_parameter_id = {id(weight): name for name, weight in chunk.named_parameters()}

    # TP and EP shard parameters. The weights of experts can be sharded by both.
    for parameter, dim in _apply_tensor_parallel(layers, plan, groups):
        shard_dims[name_by_parameter_id[id(parameter)]] = (("tensor", dim),)
    for parameter, dims in _apply_expert_parallel(layers, plan, groups):
        shard_dims[name_by_parameter_id[id(parameter)]] = dims

    # CP shards tokens, by the method of each layer.
    if parallelism.context > 1:
        group = groups.group("context")
        token_indices = get_cp_token_indices(plan, groups.device)
        is_balanced = balances_context(parallelism, plan.built_model)
        for layer in layers:
            settings = resolve_layer_settings(parallelism, layer.layer)
            if settings.cp_size == 1:
                run_on_full_sequence(layer, group, token_indices)
                continue
            if settings.context_method == "ulysses":
                apply_ulysses(layer, group, token_indices, is_balanced=is_balanced)
                continue
            is_ring = settings.context_method == "ring"
            apply_context_parallel(
                layer, group, token_indices, is_ring=is_ring, is_balanced=is_balanced
            )
    if parallelism.sequence:
        # With sequence parallelism, a router sees only its TP rank's chunk of the local tokens.
        local_tokens = get_cp_token_indices(plan, groups.device)[groups.cp_rank]
        set_router_positions(layers, local_tokens.chunk(parallelism.tensor)[groups.tp_rank])
    for layer in layers:
        apply_activation_checkpointing(layer, plan)
        if parallelism.tensor > 1 and layer.layer.frozen_operators and layer.layer.role == "block":
            layer.register_forward_pre_hook(_require_input_grad)
    return shard_dims


def _require_input_grad(_: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    """Make a block's input require grad even after a frozen embedding, as Megatron does."""
    hidden, *other_inputs = inputs
    return hidden if hidden.requires_grad else hidden.detach().requires_grad_(), *other_inputs


def _apply_tensor_parallel(
    layers: list[LayerModule], plan: ResolvedPlan, groups: ProcessGroups
) -> Iterator[tuple[nn.Parameter, int]]:
    """Apply tensor parallelism; yield the sharded parameters with their dimension."""
    parallelism = plan.parallelism
    model = plan.built_model
    if parallelism.tensor == 1:
        return
    if model.smallest_spatial_output is not None:
        for parameter in apply_spatial_partitioning(layers, model, groups.group("tensor")):
            yield parameter, 0
        return
    tensor_parallel.apply_tensor_parallel(
        layers, groups.device_mesh("tensor"), is_sequence_parallel=parallelism.sequence
    )
    for parameter, placement in tensor_parallel.iter_sharded_parameters(
        layers, is_sequence_parallel=parallelism.sequence
    ):
        yield parameter, placement.dim


def build_tp_shard(task: TrainingTask, tp_rank: int) -> StageModule:
    """Build the parameters of one TP rank on the CPU, without process groups; it cannot run."""
    plan = task.plan
    dtype = TORCH_DTYPES[plan.param_precision]
    tp_size = plan.parallelism.tensor
    full_module = build_module(plan.built_model, dtype=dtype, device="meta")
    chunk = StageModule(full_module, range(len(full_module.layers)))
    layers = get_layers(chunk)
    if tp_size > 1 and plan.built_model.smallest_spatial_output is not None:
        keep_patch_filters(layers, tp_size, tp_rank)
    elif tp_size > 1:
        sharded = tensor_parallel.iter_sharded_parameters(layers, is_sequence_parallel=False)
        dim_by_parameter = {parameter: placement.dim for parameter, placement in sharded}
        for parameter, dim in (dim_by_parameter | dict(iter_expert_weights(layers))).items():
            keep_chunk(parameter, dim, tp_size, tp_rank)
    materialize_module(chunk, "cpu", task.seed)
    return chunk


def _apply_expert_parallel(
    layers: list[LayerModule], plan: ResolvedPlan, groups: ProcessGroups
) -> Iterator[tuple[nn.Parameter, ShardDims]]:
    """Shard the experts; yield each weight with its shard dimensions."""
    parallelism = plan.parallelism
    for layer in layers:
        ep_size = resolve_layer_settings(parallelism, layer.layer).ep_size
        if ep_size * parallelism.tensor == 1:
            continue
        ep_group = groups.group("expert") if ep_size > 1 else None
        tp_mesh = groups.device_mesh("tensor") if parallelism.tensor > 1 else None
        apply_expert_parallel(layer, ExpertGroups(ep_group, tp_mesh, parallelism.sequence))
        for parameter, dim in iter_expert_weights([layer]):
            ep_dims: ShardDims = (("expert", 0),) if ep_size > 1 else ()
            tp_dims: ShardDims = (("tensor", dim),) if parallelism.tensor > 1 else ()
            yield parameter, (*ep_dims, *tp_dims)


def apply_activation_checkpointing(layer: LayerModule, plan: ResolvedPlan) -> None:
    """Configure a layer to recompute activations as the plan specifies."""
    recompute = resolve_layer_settings(plan.parallelism, layer.layer).recompute
    is_full = recompute == "full"
    operators = layer.layer.operators
    recomputed = [operator for operator in operators if is_full or operator.is_core_attention]
    layer.recomputes_attention = recompute == "selective"
    layer.checkpoint_early_stop = uses_early_stop(plan) and (
        len(operators_until_early_stop(recomputed)) < len(recomputed)
    )
    if is_full and layer.layer.role == "block":
        layer.forward = partial(layer.run_checkpointed, layer.forward)  # type: ignore[method-assign]


def get_cp_token_indices(plan: ResolvedPlan, device: str) -> list[torch.Tensor]:
    """Return the sequence positions that each context-parallel rank holds."""
    seq_len = plan.built_model.tokens_per_sample
    cp_size = plan.parallelism.context
    is_balanced = balances_context(plan.parallelism, plan.built_model)
    return shard_sequence_positions(seq_len, cp_size, device, is_balanced=is_balanced)


def _find_tied_embedding(
    network: ModelModule, chunks: Mapping[int, StageModule], plan: ResolvedPlan
) -> str | None:
    """Return the name of the embedding that is tied across pipeline ranks, if any."""
    placement = plan.parallelism.placement
    if set(placement[0]) == set(placement[-1]):
        return None
    tied_ids = {
        id(module.weight)
        for layer in network.layers
        for module in layer.children()
        if isinstance(module, LinearModule)
        and not module.operator.owns_weight
        and module.weight.requires_grad
    }
    for stage_index in {0, len(placement) - 1} & set(chunks):
        by_name: dict[str, nn.Parameter] = dict(chunks[stage_index].named_parameters())
        return next(
            (name for name, parameter in by_name.items() if id(parameter) in tied_ids), None
        )
    return None


def build_loss_fn(model: Model, plan: ResolvedPlan, groups: ProcessGroups) -> Any:
    """Build the micro-batch loss function, on vocabulary-parallel logits under TP."""
    if has_objective_loss(plan):
        parallelism = plan.parallelism
        return ObjectiveLossFn(
            plan.training.objective,
            groups.group("tensor") if parallelism.tensor > 1 else None,
            groups.group("context") if parallelism.context > 1 else None,
        )
    loss_fn = get_loss_function(model)
    is_vocab_parallel = plan.parallelism.tensor > 1 and model.layers[-1].role == "head"
    if not is_vocab_parallel:
        return loss_fn
    tp_mesh = groups.device_mesh("tensor")

    def vocab_parallel_loss(outputs: Any, targets: Any) -> Any:
        if isinstance(outputs, tuple):  # only the first output is sharded
            main_loss = vocab_parallel_loss(outputs[0], targets[0]).to_local()
            return main_loss + loss_fn(outputs[1:], targets[1:])
        logits = DTensor.from_local(outputs, tp_mesh, [Shard(-1)], run_check=False)
        return loss_fn(logits, targets)

    return vocab_parallel_loss
