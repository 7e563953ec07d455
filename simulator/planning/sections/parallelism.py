"""The plan's `[parallelism]` section: parallel sizes, ZeRO, pipeline and checkpointing."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field
from typing_extensions import override

from rehearsal.parsing.toml_section import InvalidValueError, OrParsed, Section, format_value
from rehearsal.simulator.planning.sections.network_value_types import SiteAxis
from rehearsal.simulator.planning.sections.section import (
    DERIVED,
    PositiveCount,
    SizedSection,
    remove_schema_default,
)
from rehearsal.simulator.planning.sections.value_types import (
    MAX_CAPACITY_FACTOR,
    MAX_LAYERS,
    ContextMethod,
    GatherGranularity,
    LayerSplit,
    NeuronSplitInputScheme,
    NeuronSplitUpdateTiming,
    RankOrder,
    Recompute,
    RecomputedModule,
    Schedule,
    StageBalance,
)
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES

_MAX_LAYER_RULES = 1000

ALL = "all"
"""The parallel size that takes the GPUs which the other sizes leave."""
SIZE_NAMES = ("tensor", "pipeline", "context", "data", "expert")
_ALL_HELP = '`"all"` takes the GPUs that the other sizes leave.'


def _read_all(value: object) -> str | None:
    """Return `ALL` if a size says so, and None for anything that may be a number."""
    if not isinstance(value, str) or any(map(str.isdecimal, value)):
        return None
    if value.strip().lower() != ALL:
        raise InvalidValueError(
            f"expected an integer, got {format_value(value)}", f'allowed: 1 or more, or "{ALL}"'
        )
    return ALL


ParallelSize = Annotated[PositiveCount, OrParsed(_read_all, {"const": ALL})]
BlockIndices = Annotated[str, Field(max_length=200)]


class LayerSection(Section):
    """Per-layer overrides of `[parallelism]`, selected by layer name or index."""

    match: str = Field(
        description="Glob pattern for layer names (* matches any characters, ? one). If"
        " several entries match a layer, the first that sets a key wins.",
        examples=["fc*"],
    )
    blocks: BlockIndices | None = Field(
        default=None,
        description="Indices of the matching transformer blocks to select, counted from"
        " 0, as integers or Python slices. Default: all.",
        examples=[":8", "-8:", "::4", "0, 5, 8:16"],
    )
    stage_blocks: BlockIndices | None = Field(
        default=None,
        description="Like `blocks`, but counted from 0 within each (virtual) pipeline"
        " stage. Stages without such a block are skipped.",
        examples=[":2"],
    )
    split: LayerSplit | None = Field(
        default=None,
        description="How data-parallel ranks split these layers: by `samples` (data"
        " parallelism), or by `neurons` (model parallelism for the final fully"
        " connected layers, as in Krizhevsky's hybrid). Default: samples.",
    )
    scheme: NeuronSplitInputScheme | None = Field(
        default=None,
        description="How layers with split = neurons receive their inputs: the batches"
        " of all ranks at once, one rank's batch at a time, or an equal slice of every"
        " rank's batch at a time (Krizhevsky's schemes a, b and c). Default: in-turn.",
    )
    updates: NeuronSplitUpdateTiming | None = Field(
        default=None,
        description="Whether layers with split = neurons update their weights once per"
        " step or after each sub-batch. Default: once.",
    )
    tensor: Literal[1] | None = Field(
        default=None,
        description="Set to 1 to replicate these layers across tensor-parallel ranks"
        " instead of sharding them.",
    )
    zero: Annotated[int, Field(ge=0, le=3)] | None = Field(
        default=None,
        description="ZeRO stage of these layers; at most `parallelism.zero`. 0"
        " replicates them and all-reduces gradients. Default: `parallelism.zero`.",
    )
    reshard: bool | None = Field(
        default=None,
        description="Whether these layers free their all-gathered parameters after the forward pass"
        " under ZeRO-3 (FSDP2's reshard_after_forward). Default: `parallelism.reshard`.",
    )
    context: Literal[1] | None = Field(
        default=None,
        description="Set to 1 to disable context parallelism in these blocks: each rank all-gathers"
        " the full sequence, computes all of it, and passes on its own shard.",
    )
    context_method: ContextMethod | None = Field(
        default=None,
        description="How attention in these layers exchanges keys and values under"
        " context parallelism. Default: `parallelism.context_method`.",
    )
    expert: Literal[1] | None = Field(
        default=None,
        description="Set to 1 to disable expert parallelism in these layers: each GPU"
        " holds all their experts, and no all-to-all is needed.",
    )
    recompute: Recompute | None = Field(
        default=None,
        description="Activation checkpointing mode of these layers. Default:"
        " `parallelism.recompute`.",
    )

    @property
    def selects_blocks(self) -> bool:
        """Whether this per-layer override selects transformer blocks by index."""
        return self.blocks is not None or self.stage_blocks is not None


class ParallelismSection(SizedSection):
    """The parallel layout: group sizes, sharding, pipeline and checkpointing."""

    tensor: ParallelSize = Field(default=1, description=f"Tensor-parallel (TP) size. {_ALL_HELP}")
    pipeline: ParallelSize = Field(
        default=1, description=f"Pipeline-parallel (PP) size. {_ALL_HELP}"
    )
    context: ParallelSize = Field(
        default=1,
        description="Context-parallel (CP) size: the number of GPUs across which each"
        f" sequence is split. {_ALL_HELP}",
    )
    data: ParallelSize = Field(
        default=DERIVED,
        description="Data-parallel (DP) size. Default: GPU count / (tensor * context * pipeline).",
        json_schema_extra=remove_schema_default,
    )
    expert: ParallelSize = Field(
        default=1,
        description="Expert-parallel (EP) size. An EP group consists of consecutive DP"
        " x CP ranks, and includes the TP ranks if expert_tensor = 1."
        ' `"all"` puts all of these ranks into one group.',
    )
    expert_tensor: PositiveCount | None = Field(
        default=None,
        description="Tensor-parallel size within each expert: either `tensor` (the default) or 1."
        " With 1, experts are not sharded and the TP ranks become part of the EP group.",
        examples=[1],
    )
    zero: Annotated[int, Field(ge=0, le=3)] = Field(
        default=0,
        description="ZeRO stage. 1 shards the optimizer state across data-parallel"
        " ranks, 2 also shards gradients, and 3 also shards parameters (FSDP). If this"
        " and `batch.micro` are both unset and the job needs more than 16 GiB per GPU,"
        " the fastest layout that fits is chosen: stage 0, stage 3 within each node"
        " (HSDP) or stage 3 across nodes; with pipeline parallelism, stage 0 or 1.",
    )
    shard: PositiveCount = Field(
        default=DERIVED,
        description="Size of the ZeRO/FSDP shard group, made of consecutive DP x CP ranks. A"
        " smaller group gives hybrid sharding (HSDP). Default: all DP x CP ranks.",
        json_schema_extra=remove_schema_default,
    )
    prefetch: Annotated[int, Field(ge=0, le=MAX_LAYERS)] = Field(
        default=1,
        description="Number of layers whose parameters ZeRO-3/FSDP all-gathers ahead of"
        " the layer being computed.",
    )
    reshard: bool = Field(
        default=True,
        description="Whether ZeRO-3/FSDP frees the all-gathered parameters after the"
        " forward pass and gathers them again for the backward pass.",
    )
    fsdp_version: Literal[1, 2] = Field(
        default=2,
        description="PyTorch's FSDP implementation under zero = 3. With LoRA and"
        " reentrant checkpointing, FSDP1 keeps every layer's input and its gradient"
        " until the backward pass ends. It is taken to be reentrant, as in Transformers"
        " 4, unless `recompute_stops` is true, as by default in RL, or `training.tool` decides.",
    )
    root_embeddings: bool | None = Field(
        default=None,
        description="Whether only the transformer layers are wrapped under zero = 3 without a"
        " pipeline. The embedding and the LM head are then in the root unit, which stays gathered"
        " from forward to backward. Default: true with fsdp_version = 1.",
    )
    reduce_each: bool | None = Field(
        default=None,
        description="Whether ZeRO-2 and ZeRO-3 reduce-scatter gradients after every"
        " micro-batch. If false, unsharded gradients accumulate until the last one."
        " Default: true unless pipeline parallelism is used.",
    )
    all_reduce_each: bool | None = Field(
        default=None,
        description="Whether HSDP all-reduces between replicas after every reduce-scatter. If"
        " false, gradient shards accumulate until the last micro-batch, as with FSDP2's"
        " `set_requires_all_reduce`. Default: true, unless the library defers it, as torchtitan"
        " 0.4 and Megatron-FSDP do.",
    )
    gather: GatherGranularity = Field(
        default="layer",
        description="Granularity of ZeRO-3 all-gathers and reduce-scatters: one per"
        " `layer` (FSDP), or one per `weight` (DeepSpeed), which keeps up to a billion"
        " parameters gathered for their next use. `model` is FSDP with only the root wrapped: one"
        " all-gather and one reduce-scatter, which nothing overlaps.",
    )
    overlap_gather: bool = Field(
        default=False,
        description="Whether ZeRO-1 and ZeRO-2 overlap the all-gather of updated"
        " parameters with the next forward pass, bucket by bucket. If false, it runs"
        " right after the optimizer step.",
    )
    sum_whole: bool = Field(
        default=False,
        description="Whether ZeRO-1 and ZeRO-2 all-reduce the full gradients and then keep their"
        " own shard (DeepSpeed since 0.12.4), instead of using reduce-scatter.",
    )
    sequence: bool = Field(
        default=False,
        description="Megatron sequence parallelism: the TP ranks also shard the norm"
        " and dropout activations along the sequence.",
    )
    overlap_tensor: bool = Field(
        default=False,
        description="Whether TP collectives in the backward pass overlap with the"
        " gradient GEMMs that do not depend on them (Megatron-LM since 2022).",
    )
    async_tensor: bool = Field(
        default=False,
        description="Asynchronous tensor parallelism: GEMMs are split into chunks that"
        " overlap with the sequence-parallel all-gather or reduce-scatter they depend"
        " on or feed. Implies `overlap_tensor`.",
    )
    context_method: ContextMethod = Field(
        default="ring",
        description="How context parallelism communicates: `ring` passes keys and values around,"
        " overlapped with attention; `all-gather` gathers them before attention; `ulysses` trades"
        " the sequence split for a head split, with all-to-alls before and after attention.",
    )
    context_balanced: bool = Field(
        default=True,
        description="Whether each CP rank gets one chunk from each end of the sequence,"
        " which balances the load of causal attention. If false, each gets one contiguous chunk,"
        " as by default in Axolotl, OpenRLHF, nanotron and torchtitan 0.4. Ulysses ignores it.",
    )
    expert_imbalance: Annotated[float, Field(ge=1, le=MAX_CAPACITY_FACTOR)] | None = Field(
        default=None,
        description="Token load of a layer's busiest EP rank relative to the mean; the other ranks"
        " wait for it. 1 means forced balance. Default: that of a trained router, which grows with"
        " the EP size, or 1 if model.capacity_factor is set. Models with few experts or with a"
        " node limit, such as DeepSeek-V3, are assumed to be better balanced.",
        examples=[1.2],
    )
    expert_neighbours: PositiveCount = Field(
        default=1,
        description="Group size for hierarchical MoE dispatch, usually the GPUs per"
        " node. A token is sent once to each destination group and forwarded within it."
        " 1 sends it directly to each of its experts.",
    )
    expert_nodes: PositiveCount | None = Field(
        default=None,
        description="Maximum number of `expert_neighbours` groups (nodes) that a token"
        " is sent to (node-limited routing). Default: model.node_limit, 4 for DeepSeek-V3.",
        examples=[4],
    )
    order: RankOrder = Field(
        default="tensor-data-pipeline",
        description="Rank order, innermost axis first. tensor-pipeline-data places the pipeline"
        " stages of one replica on adjacent GPUs (Megatron-LM's --use-tp-pp-dp-mapping).",
    )
    site_axis: SiteAxis | None = Field(
        default=None,
        description="Parallel axis that crosses the sites of `[cluster.sites]`. `data` includes"
        " HSDP replicas and the workers of local SGD and asynchronous schemes. Default: the"
        " outermost axis of the rank order, as each site gets consecutive ranks.",
    )
    schedule: Schedule = Field(
        default="1f1b",
        description="Pipeline schedule. Under `naive`, the stages take turns, as with"
        " `device_map` in transformers.",
    )
    virtual_stages: Annotated[int, Field(ge=1, le=MAX_LAYERS)] = Field(
        default=1,
        description="Virtual pipeline stages (model chunks) per pipeline rank, for the"
        " interleaved schedule.",
    )
    memory_limit: Annotated[float, Field(ge=1, le=MAX_LAYERS)] = Field(
        default=1.0,
        description="Activation memory budget of the zb-auto schedule, as a multiple of"
        " what 1F1B needs (`pipeline` micro-batches per rank).",
    )
    stages: (
        Annotated[tuple[Annotated[int, Field(ge=0, le=MAX_LAYERS)], ...], Field(strict=False)]
        | None
    ) = Field(
        default=None,
        description="Number of transformer layers in each (virtual) pipeline stage."
        " Default: determined by `balance`.",
        examples=[[2, 3, 3, 2]],
    )
    balance: StageBalance = Field(
        default="layers",
        description="How layers are assigned to pipeline stages if `stages` is unset: `layers`"
        " gives each stage the same number, and `time` minimizes the time of the slowest stage. On"
        " unequal nodes, `time` takes each stage's GPU, slowdown and memory into account. It"
        " avoids a risk of OOM if possible. The even split stays if it is predicted to be faster,"
        " including the exchanges of a relaxed scheme. On a topology graph, that comparison"
        " ignores contention and other jobs.",
    )
    overlap_sends: bool | None = Field(
        default=None,
        description="Whether pipeline sends overlap with compute. Default: true for"
        " schedules that split the backward pass into input and weight gradients;"
        " otherwise sends block, as in Megatron without interleaving.",
    )
    scatter_sends: bool | None = Field(
        default=None,
        description="Whether each TP rank sends only its slice of an activation to the next stage,"
        " which all-gathers it (Megatron-LM's scatter/gather optimization). If false, each rank"
        " sends the full tensor. Default: true unless framework = torch.",
    )
    overlap_passes: bool | None = Field(
        default=None,
        description="Whether a rank pairs the forward pass of one micro-batch with the backward"
        " pass of another, so that each one's communication overlaps with the other's compute. It"
        " hides MoE all-to-alls, with the interleaved and DualPipe schedules or without a pipeline."
        " Default: true only for dualpipe and dualpipe-v.",
    )
    recompute: Recompute = Field(
        default="none",
        description="Activation checkpointing mode. `selective` recomputes `recompute_modules`, by"
        " default core attention. That default saves much memory if attention stores its scores,"
        " and almost none with FlashAttention."
        " `elementwise` recomputes norms, RoPE, activations and the experts' first"
        " GEMM (the default of torchtitan 0.4)."
        " `operators` saves only the outputs of attention and of every second GEMM"
        " (torchtitan's per-op checkpointing); `compiled-operators` also drops the last of these,"
        " which the backward pass never reads. `feed-forward` recomputes everything after the"
        " attention output projection, and `all-but-qkv` saves only each layer's input and its Q, K"
        " and V (both from MaxText). `full` saves only each layer's input.",
    )
    recompute_modules: Annotated[tuple[RecomputedModule, ...], Field(strict=False)] | None = Field(
        default=None,
        min_length=1,
        description="Modules that `selective` checkpointing recomputes, by their names in"
        " Megatron-LM: core_attn, mla_up_proj, layernorm, mlp, moe, moe_act, shared_experts."
        " Setting it makes `selective` the default of `recompute`. Default: core_attn.",
        examples=[["mla_up_proj", "moe_act"]],
    )
    recompute_early: bool = Field(
        default=False,
        description="Whether a pipeline stage recomputes activations while it waits for"
        " the output gradient (GPipe). Requires recompute = full.",
    )
    recompute_stops: bool | None = Field(
        default=None,
        description="Whether full or selective recomputation stops as soon as all saved tensors"
        " are restored, which skips each layer's last GEMM (non-reentrant checkpointing in PyTorch"
        " since 2.1). Default: true if framework = torch. If it is true under ZeRO-3, all 4-bit"
        " weights stay gathered.",
    )
    distribute_saved_activations: bool = Field(
        default=False,
        description="Whether checkpointed layer inputs are sharded across TP ranks and"
        " all-gathered before recomputation. Requires recompute = full.",
    )
    recompute_all: bool = Field(
        default=True,
        description="Whether every micro-batch is checkpointed. If false, the first"
        " micro-batch to run backward keeps its activations (torchgpipe's except_last),"
        " which requires recompute = full.",
    )
    layers: Annotated[tuple[LayerSection, ...], Field(strict=False)] = Field(
        default=(),
        max_length=_MAX_LAYER_RULES,
        description="Per-layer overrides of the settings in this table.",
    )

    @override
    def _derive_values(self) -> None:
        """Set aside the sizes of "all", and let `recompute_modules` select its mode."""
        for name in SIZE_NAMES:
            if getattr(self, name) == ALL:
                self._written_sizes = {**self._written_sizes, name: ALL}
                object.__setattr__(self, name, 1)  # until the plan knows its GPUs
        if self.recompute_modules and "recompute" not in self.model_fields_set:
            object.__setattr__(self, "recompute", "selective")

    @property
    def parallel_dims(self) -> ParallelDims:
        """The size of each axis of the device mesh."""
        return ParallelDims(
            tensor=self.tensor,
            data=self.data,
            pipeline=self.pipeline,
            context=self.context,
            expert=self.ep_replicas,
            shard=self.shard,
            dispatch_group_size=self.expert_neighbours,
            has_unsharded_experts=self.has_unsharded_experts,
            is_pp_before_dp=self.order == "tensor-pipeline-data",
        )

    @property
    def num_replicas(self) -> int:
        """Number of ranks that hold the same dense parameters: DP x CP."""
        return self.data * self.context

    @property
    def has_unsharded_experts(self) -> bool:
        """Whether each TP rank holds entire experts instead of a shard of each."""
        return self.expert_tensor == 1 and self.tensor > 1

    @property
    def ep_replicas(self) -> int:
        """Number of DP x CP ranks in an expert-parallel group.

        With unsharded experts the EP group also includes the TP ranks, so this is EP / TP.
        """
        if not self.has_unsharded_experts:
            return self.expert
        return max(1, self.expert // self.tensor)  # validation rejects EP < TP

    @property
    def num_stages(self) -> int:
        """Total number of virtual pipeline stages."""
        return self.pipeline * (SCHEDULES[self.schedule].num_chunks or self.virtual_stages)

    @property
    def placement(self) -> tuple[tuple[int, ...], ...]:
        """The pipeline ranks that hold each virtual stage."""
        return SCHEDULES[self.schedule].placement(self.pipeline, self.virtual_stages)

    @property
    def overlaps_sends(self) -> bool:
        """Whether pipeline sends overlap with compute."""
        splits_backward = SCHEDULES[self.schedule].splits_backward
        return splits_backward if self.overlap_sends is None else self.overlap_sends

    @property
    def overlaps_passes(self) -> bool:
        """Whether a forward pass overlaps with another micro-batch's backward pass."""
        default = SCHEDULES[self.schedule].overlaps_by_default
        return default if self.overlap_passes is None else self.overlap_passes
