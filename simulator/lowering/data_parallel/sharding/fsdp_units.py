"""Group a stage's layers into FSDP units or ZeRO buckets for all-gather and reduction.

Under ZeRO-3 a unit is one layer, as in torchtitan, plus the parameterless layers after it. A tied
embedding and head form the root unit, which stays gathered from forward to backward. Under ZeRO-1
and ZeRO-2 a unit is a gradient bucket, filled in backward order.

In a model captured from PyTorch code, or a transformer with `root_embeddings`, each block is a unit
and the root holds everything else, as is usual with FSDP2. With `gather = "model"`, the root holds
the blocks too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import NamedTuple

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.model import Layer
from rehearsal.models.records import record
from rehearsal.simulator.lowering.layers.parameter_tensors import shard_padding, tied_shard_padding
from rehearsal.simulator.lowering.library_parallelism import is_fsdp_block, shares_frozen_table
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.lowering.stage_partition import (
    count_local_params,
    count_operator_params,
    frozen_weight_bytes,
    ungathered_frozen_bytes,
)
from rehearsal.simulator.planning.model_setup.layer_settings import LayerSettings
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.units import Count

_PERSISTENCE_THRESHOLD: Count = 100_000
MAX_LIVE_PARAMS = 1_000_000_000
"""The live parameters and the reuse distance of DeepSpeed's `PartitionedParameterCoordinator`."""


@record(eq=False)
class ShardingUnit:
    """An FSDP unit or ZeRO bucket: parameters that are all-gathered and reduced together.

    All sizes count unsharded elements on one tensor-parallel rank.

    Fields:
        num_expert_params, num_frozen_expert: The expert-parallel part of `num_params` and
            `num_frozen`.
        is_root: Whether it stays gathered while any micro-batch is in flight.
        weight_sizes, frozen_weight_sizes: Non-expert weights that are all-gathered one by one, if
            any.
        padding: Extra elements that make all shards equally large.
        is_regathered: Whether backward gathers a weight twice, to recompute and for its gradient,
            if it is frozen or `MAX_LIVE_PARAMS` follow it in the unit.
        num_frozen: The bytes of the frozen weights divided by the size of the compute dtype.
    """

    name: str
    num_params: Count
    num_expert_params: Count = 0.0
    is_root: bool = False
    weight_sizes: tuple[Count, ...] = ()
    padding: Count = 0.0
    zero_stage: int = 3
    reshard_after_forward: bool = True
    is_regathered: bool = False
    num_frozen: Count = 0.0
    num_frozen_expert: Count = 0.0
    frozen_weight_sizes: tuple[Count, ...] = ()
    is_gathered_in_backward: bool = True

    @property
    def num_gathered_params(self) -> Count:
        """The number of parameters that are all-gathered, both trainable and frozen."""
        return self.num_params + self.num_frozen

    @property
    def num_dense_params(self) -> Count:
        """The trainable parameters that are not expert-parallel."""
        return self.num_params - self.num_expert_params

    def merge(self, other: ShardingUnit, name: str, *, is_root: bool = False) -> ShardingUnit:
        """Merge two units, keeping the settings of the first that has parameters."""
        return replace(
            self if self.num_gathered_params else other,
            name=name,
            num_params=self.num_params + other.num_params,
            num_expert_params=self.num_expert_params + other.num_expert_params,
            is_root=is_root,
            weight_sizes=self.weight_sizes + other.weight_sizes,
            padding=self.padding + other.padding,
            num_frozen=self.num_frozen + other.num_frozen,
            num_frozen_expert=self.num_frozen_expert + other.num_frozen_expert,
            frozen_weight_sizes=self.frozen_weight_sizes + other.frozen_weight_sizes,
        )


class UnitSpan(NamedTuple):
    """A range of consecutive layers that use the same FSDP unit or ZeRO bucket.

    Fields:
        first_layer, last_layer: Inclusive indices within the stage.
        completes_grads: Whether its backward pass completes the unit's gradients.
        is_reference: Whether the layers are those of the stage's reference model.
    """

    unit: ShardingUnit
    first_layer: int
    last_layer: int
    completes_grads: bool = True
    is_reference: bool = False


def get_unit_spans(
    plan: ResolvedPlan, sharding: ShardingConfig, stages: Iterable[LoweredStage]
) -> Mapping[int, tuple[UnitSpan, ...]]:
    """Map each stage index to its layer ranges and their FSDP units, in forward order."""
    return _build_unit_spans(_SpansKey(tuple(stages), sharding, has_root_embeddings(plan), plan))


def has_root_embeddings(plan: ResolvedPlan) -> bool:
    """Return whether a transformer's embedding and head are in the FSDP root."""
    parallelism = plan.parallelism
    setting = parallelism.root_embeddings
    is_root = (
        parallelism.fsdp_version == 1 or shares_frozen_table(plan) if setting is None else setting
    )
    is_fsdp = parallelism.zero == 3 and parallelism.num_stages == 1 and not parallelism.layers
    is_root = is_root or parallelism.gather == "model"
    return is_root and is_fsdp and plan.built_model.shape is not None


@dataclass(frozen=True, slots=True)
class _SpansKey:
    """Cache key of `get_unit_spans`; the identity of `stages` implies the plan."""

    stages: tuple[LoweredStage, ...]
    sharding: ShardingConfig
    has_root: bool
    plan: ResolvedPlan = field(compare=False)


@lru_cache(maxsize=256)
def _build_unit_spans(key: _SpansKey) -> Mapping[int, tuple[UnitSpan, ...]]:
    """Return the spans of each stage, by the first way of grouping layers that applies."""
    stages = key.stages
    sharding = key.sharding
    plan = key.plan
    if plan.stage_times is not None:
        return {lowered.stage.index: (_whole_stage_span(plan, lowered),) for lowered in stages}
    if sharding.zero_stage < 3:
        # The passes gather no parameters, so only the buckets of gradients divide them.
        bucket_bytes = plan.synchronization.bucket if sharding.overlaps_reduction else float("inf")
        units = _units_by_layer(plan, stages)
        bucket_params = bucket_bytes / sharding.grad_dtype_bytes
        return {
            lowered.stage.index: _bucket_spans(plan, lowered, units, bucket_params)
            for lowered in stages
        }
    if len(stages) == plan.parallelism.num_stages == 1 and stages[0].stage.layers[0].measurements:
        return {0: _captured_model_spans(plan, stages[0].stage.layers)}
    if key.has_root or plan.parallelism.gather == "model":
        return {lowered.stage.index: _spans_with_root(plan, lowered) for lowered in stages}
    if sharding.gathers_per_weight and plan.parallelism.num_stages == 1:
        return {0: _keep_last_units(_per_weight_spans(plan, stages[0]))}
    spans = {lowered.stage.index: _layer_spans(plan, lowered) for lowered in stages}
    # Tied layers share one tensor, and so one unit, unless each stage has its own copy.
    return spans if plan.has_tied_embedding_copy else _merge_tied_units(plan, spans, stages)


def _whole_stage_span(plan: ResolvedPlan, lowered: LoweredStage) -> UnitSpan:
    """Treat a whole stage as one FSDP unit, because a profiled pass cannot be split."""
    name = f"stage {lowered.stage.index}"
    units = [_layer_unit(plan, layer) for layer in lowered.stage.layers]
    unit = ShardingUnit(
        name,
        lowered.num_params,
        lowered.num_expert_params,
        zero_stage=plan.parallelism.zero,
        reshard_after_forward=plan.parallelism.reshard,
        num_frozen=sum(layer_unit.num_frozen for layer_unit in units),
        num_frozen_expert=sum(layer_unit.num_frozen_expert for layer_unit in units),
    )
    return UnitSpan(unit, 0, len(lowered.stage.layers) - 1)


def _layer_spans(plan: ResolvedPlan, lowered: LoweredStage) -> tuple[UnitSpan, ...]:
    """Give each layer with parameters its own FSDP unit, and return their layer ranges."""
    spans: list[UnitSpan] = []
    units = _units_by_layer(plan, (lowered,))
    for index, layer in enumerate(lowered.stage.layers):
        unit = replace(units[layer])  # units compare by identity
        # A layer without parameters joins the previous span. A leading one joins the next.
        starts_span = unit.num_gathered_params and (not spans or spans[-1].unit.num_gathered_params)
        if spans and not starts_span and _find_tied_layer(plan, layer) is None:
            previous_unit = spans[-1].unit
            name = layer.name if unit.num_gathered_params else previous_unit.name
            spans[-1] = UnitSpan(previous_unit.merge(unit, name), spans[-1].first_layer, index)
        else:
            spans.append(UnitSpan(unit, index, index))
    return tuple(spans)


def _per_weight_spans(plan: ResolvedPlan, lowered: LoweredStage) -> tuple[UnitSpan, ...]:
    """Give each layer its own unit, and gather a tied table as often as DeepSpeed does.

    The table stays gathered from one use to the next if few parameters are used in between. A
    fused loss reads it outside its module, so it is never released.
    """
    spans = _layer_spans(plan, lowered)
    shape = plan.built_model.shape
    if shape is None or not shape.tied or lowered.stage.layers[0].is_vision:
        return _merge_tied_units(plan, {0: spans}, (lowered,))[0]
    embedding, *blocks, head = spans
    distance = sum(span.unit.num_gathered_params for span in blocks)
    num_passes = 2 if plan.parallelism.recompute == "full" else 1
    is_kept = shape.fused_loss or num_passes * distance < MAX_LIVE_PARAMS
    size = 0.0 if is_kept else embedding.unit.num_gathered_params
    head = head._replace(unit=replace(head.unit, num_frozen=size, frozen_weight_sizes=(size,)))
    if is_kept:
        root = embedding.unit.merge(head.unit, "root", is_root=True)
        head = head._replace(unit=root, completes_grads=False)
        return (embedding._replace(unit=root), *blocks, head)
    # With checkpointing, Transformers makes the output of a frozen embedding require a gradient.
    has_backward = embedding.unit.num_params > 0 or num_passes > 1
    is_regathered = has_backward and distance >= MAX_LIVE_PARAMS
    unit = replace(embedding.unit, is_gathered_in_backward=is_regathered)
    return (embedding._replace(unit=unit), *blocks, head)


def _keep_last_units(spans: tuple[UnitSpan, ...]) -> tuple[UnitSpan, ...]:
    """Save the backward pass one all-gather of the last `MAX_LIVE_PARAMS` parameters."""
    kept_spans = list(spans)
    num_live = 0.0
    for index, span in reversed([*enumerate(spans)]):
        unit = span.unit
        # On the mock GPU, a frozen block that crosses the limit is gathered again.
        if num_live + max(unit.num_gathered_params / 2, unit.num_frozen) > MAX_LIVE_PARAMS:
            break
        num_live += unit.num_gathered_params
        if not unit.is_root:
            is_resharded = unit.reshard_after_forward and unit.is_regathered and unit.num_frozen > 0
            unit = replace(unit, reshard_after_forward=is_resharded, is_regathered=False)
            kept_spans[index] = span._replace(unit=unit)
    return tuple(kept_spans)


def _spans_with_root(plan: ResolvedPlan, lowered: LoweredStage) -> tuple[UnitSpan, ...]:
    """Give each wrapped block its own FSDP unit, and put other layers in the root unit."""
    spans = _layer_spans(plan, lowered)
    layers = lowered.stage.layers
    non_block_spans = [span for span in spans if not is_fsdp_block(plan, layers[span.first_layer])]
    root = ShardingUnit("root", 0.0, is_root=True)
    for span in non_block_spans:
        root = root.merge(span.unit, "root", is_root=True)
    return tuple(
        span._replace(unit=root, completes_grads=span is non_block_spans[0])
        if span in non_block_spans
        else span
        for span in spans
    )


def _as_frozen(unit: ShardingUnit) -> ShardingUnit:
    return replace(
        unit,
        num_params=0.0,
        num_expert_params=0.0,
        num_frozen=unit.num_gathered_params,
        num_frozen_expert=unit.num_expert_params + unit.num_frozen_expert,
    )


def _captured_model_spans(plan: ResolvedPlan, layers: tuple[Layer, ...]) -> tuple[UnitSpan, ...]:
    """Assign each layer of a captured PyTorch model to a block's FSDP unit or to the root.

    A block that runs twice is gathered twice and reduced once. A block without a backward pass is
    still gathered in backward if it is the last block or the next block has one, because FSDP2
    prefetches it.
    """
    root = ShardingUnit("root", 0.0, zero_stage=plan.parallelism.zero, is_root=True)
    block_units: dict[int, ShardingUnit] = {}
    is_prefetched = True
    for index, layer in reversed([*enumerate(layers)]):
        measurements = layer.measurements
        assert measurements
        if is_fsdp_block(plan, layer):
            unit = _layer_unit(plan, layers[measurements.reused_layer or index])
            if measurements.reused_layer:
                unit = _as_frozen(unit)
            is_needed = measurements.has_backward or is_prefetched
            block_units[index] = replace(unit, is_gathered_in_backward=is_needed)
            is_prefetched = measurements.has_backward
        else:
            root = root.merge(_layer_unit(plan, layer), "root", is_root=True)
    return tuple(
        # The root's gradients are complete only after the backward pass of layer 0.
        UnitSpan(block_units.get(index, root), index, index, index in block_units or not index)
        for index in range(len(layers))
    )


def _bucket_spans(
    plan: ResolvedPlan,
    lowered: LoweredStage,
    units: Mapping[Layer, ShardingUnit],
    bucket_params: Count,
) -> tuple[UnitSpan, ...]:
    """Split a stage into gradient buckets of `bucket_params` parameters.

    A bucket closes with the layer that fills it, or before a change of ZeRO stage.
    """
    spans: list[UnitSpan] = []
    last_index = len(lowered.stage.layers) - 1
    bucket = empty_bucket = ShardingUnit("", 0.0)
    for index in range(last_index, -1, -1):
        unit = units[lowered.stage.layers[index]]
        if bucket.num_params and unit.num_params and unit.zero_stage != bucket.zero_stage:
            spans.append(UnitSpan(_pad_bucket(plan, bucket), index + 1, last_index))
            bucket = empty_bucket
            last_index = index
        name = f"bucket {len(spans)} of stage {lowered.stage.index}"
        bucket = bucket.merge(unit, name)
        if bucket.num_params >= bucket_params or index == 0:
            spans.append(UnitSpan(_pad_bucket(plan, bucket), index, last_index))
            bucket = empty_bucket
            last_index = index - 1
    return tuple(reversed(spans))


def _pad_bucket(plan: ResolvedPlan, unit: ShardingUnit) -> ShardingUnit:
    """Pad a bucket to equal shards, as torch's collectives require."""
    if not plan.traits.uses_torch_sharding or not unit.zero_stage:
        return unit
    # In Python, -n % s is what n lacks to a multiple of s. Experts are not padded.
    num_padded = (unit.num_expert_params - unit.num_params) % plan.parallelism.shard
    return replace(unit, padding=num_padded)


def _find_tied_layer(plan: ResolvedPlan, layer: Layer) -> str | None:
    """Return the name of the layer whose table this one shares, also if FSDP shards it frozen."""
    shares_unit = plan.parallelism.gather == "layer" and not plan.has_tied_embedding_copy
    return layer.tied_to or (layer.frozen_tied_to if shares_unit else None)


def _merge_tied_units(
    plan: ResolvedPlan,
    spans_by_stage: Mapping[int, tuple[UnitSpan, ...]],
    stages: Iterable[LoweredStage],
) -> Mapping[int, tuple[UnitSpan, ...]]:
    """Merge the units of each pair of tied layers into a root unit."""
    location_by_name = {
        lowered.stage.layers[span.first_layer].name: (lowered.stage.index, span_index)
        for lowered in stages
        for span_index, span in enumerate(spans_by_stage[lowered.stage.index])
    }
    merged_spans = {stage: list(stage_spans) for stage, stage_spans in spans_by_stage.items()}
    for lowered in stages:
        for span_index, span in enumerate(spans_by_stage[lowered.stage.index]):
            tied_name = _find_tied_layer(plan, lowered.stage.layers[span.last_layer])
            if tied_name not in location_by_name:
                continue
            stage, owner_index = location_by_name[tied_name]
            owner_span = spans_by_stage[stage][owner_index]
            root = owner_span.unit.merge(span.unit, "root", is_root=True)
            merged_spans[stage][owner_index] = owner_span._replace(unit=root)
            tied_span = span._replace(unit=root, completes_grads=False)
            merged_spans[lowered.stage.index][span_index] = tied_span
    return {stage: tuple(stage_spans) for stage, stage_spans in merged_spans.items()}


def _units_by_layer(
    plan: ResolvedPlan, stages: Iterable[LoweredStage]
) -> dict[Layer, ShardingUnit]:
    """Map each distinct layer of `stages` to an FSDP unit that holds only that layer."""
    layers = {layer for lowered in stages for layer in lowered.stage.layers}
    return {layer: _layer_unit(plan, layer) for layer in layers}


def _layer_unit(plan: ResolvedPlan, layer: Layer) -> ShardingUnit:
    parallelism = plan.parallelism
    settings = plan.layer_settings(layer)
    if not layer.has_forward:  # nothing triggers its all-gather
        return ShardingUnit(layer.name, 0.0, zero_stage=settings.zero_stage)
    tp_size = parallelism.tensor
    ep_size = settings.ep_size
    dtype_bytes = plan.dtype_bytes
    # A frozen head all-gathers the tied embedding table separately, unless they share a unit.
    is_separate = not (has_root_embeddings(plan) or _find_tied_layer(plan, layer))
    num_frozen = num_frozen_expert = 0.0
    if settings.zero_stage == 3:
        frozen_bytes, frozen_expert_bytes = frozen_weight_bytes(
            plan, layer, dtype_bytes, include_tied=is_separate
        )
        num_frozen = (frozen_bytes - ungathered_frozen_bytes(plan, layer)) / dtype_bytes
        num_frozen_expert = frozen_expert_bytes / dtype_bytes
    # `padding` is also reduced, which frozen weights are not.
    if layer.measurements or num_frozen:
        frozen_layer = replace(layer, operators=layer.frozen_operators)
        num_frozen += _fsdp_padding(plan, frozen_layer, settings)
    num_params, num_expert_params = count_local_params(plan, layer)
    if ep_size == 1 and parallelism.has_unsharded_experts and plan.traits.gathers_moe_tokens:
        # The TP ranks alone form the EP group, and the experts are still a unit of their own.
        num_expert_params = layer.expert_parameters / tp_size
    is_recomputed = layer.is_block and settings.recompute == "full"
    # A reentrant checkpoint runs its own backward pass, until which DeepSpeed keeps frozen weights.
    is_kept = num_frozen and parallelism.recompute_stops is False
    return ShardingUnit(
        layer.name,
        num_params,
        num_expert_params,
        weight_sizes=_gathered_weight_sizes(plan, layer, settings),
        padding=_fsdp_padding(plan, layer, settings),
        zero_stage=settings.zero_stage,
        reshard_after_forward=settings.reshard,
        is_regathered=is_recomputed and parallelism.gather == "weight" and not is_kept,
        num_frozen=num_frozen,
        num_frozen_expert=num_frozen_expert,
        frozen_weight_sizes=_frozen_weight_sizes(
            plan, layer, settings, num_frozen - num_frozen_expert
        ),
        is_gathered_in_backward=(layer.measurements or layer).has_backward,
    )


def _frozen_weight_sizes(
    plan: ResolvedPlan, layer: Layer, settings: LayerSettings, num_frozen: Count
) -> tuple[Count, ...]:
    """Split a layer's frozen parameters into per-weight all-gathers."""
    if not num_frozen:
        return ()
    frozen_layer = replace(layer, operators=layer.frozen_operators)
    sizes = _gathered_weight_sizes(plan, frozen_layer, settings) or (1.0,)
    return tuple(num_frozen * size / sum(sizes) for size in sizes)


def count_stored_padding(plan: ResolvedPlan, layer: Layer) -> Count:
    """Return the padding of a layer's trainable tensors that FSDP2 stores, over all shards."""
    return _fsdp_padding(plan, layer, plan.layer_settings(layer))


def describe_release_padding(plan: ResolvedPlan) -> str:
    """Return a warning if one release of the library pads experts that the prediction does not."""
    parallelism = plan.parallelism
    shape = plan.built_model.shape
    release = plan.traits.expert_padding_release
    moe = shape.experts if shape else None
    if not (release and moe and plan.has_dtensor_parameters and parallelism.expert == 1):
        return ""
    if parallelism.zero != 3 or moe.experts >= parallelism.shard:
        return ""
    return (
        f"this assumes that the {moe.experts} experts are not padded to {parallelism.shard} shards,"
        f' but {release} pads them; for that release, predict with library = "{release}"'
    )


def _fsdp_padding(plan: ResolvedPlan, layer: Layer, settings: LayerSettings) -> Count:
    """Return the elements that FSDP2 adds to a layer's tensors for equal shards.

    Expert-parallel tensors are not padded. FSDP1 and DeepSpeed shard flattened tensors, and XLA
    shards a dimension that divides evenly.

    Source: torch 2.13, `_fsdp_param.py`, `_init_sharded_param`: `torch.chunk` splits dimension 0,
    and every shard is padded to the size of the first.
    """
    parallelism = plan.parallelism
    if settings.zero_stage < 3 or not plan.has_dtensor_parameters or parallelism.num_replicas == 1:
        return 0.0
    fewest_experts = parallelism.shard if plan.traits.shards_experts_evenly else 0
    operator_padding = sum(
        shard_padding(operator, parallelism.tensor, parallelism.shard)
        for operator in layer.operators
        if not isinstance(operator, ExpertLinear)
        or (settings.ep_size == 1 and operator.num_experts >= fewest_experts)
    )
    if plan.has_tied_embedding_copy and layer.tied_to is not None:
        return operator_padding + tied_shard_padding(layer, parallelism.tensor, parallelism.shard)
    return float(operator_padding)


def _gathered_weight_sizes(
    plan: ResolvedPlan, layer: Layer, settings: LayerSettings
) -> tuple[Count, ...]:
    """Return the size of each of a layer's per-weight all-gathers.

    Small tensors, such as norm weights and biases, stay replicated.

    Source: DeepSpeed, `stage3_param_persistence_threshold`, 100 000 by default.
    """
    parallelism = plan.parallelism
    if parallelism.gather != "weight" or settings.zero_stage < 3:
        return ()
    # Expert-parallel weights have a separate message in another group.
    param_counts = (
        count_operator_params(operator, parallelism.tensor)
        for operator in layer.operators
        if settings.ep_size == 1 or not isinstance(operator, ExpertLinear)
    )
    return tuple(count for count in param_counts if count > _PERSISTENCE_THRESHOLD)
