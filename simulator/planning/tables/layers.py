"""`[[parallelism.layers]]`: per-layer overrides."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rehearsal.simulator.planning.tables.section import Section
from rehearsal.simulator.planning.tables.value_types import (
    ContextMethod,
    DenseScheme,
    DenseUpdates,
    LayerSplit,
    Recompute,
)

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
    scheme: DenseScheme | None = Field(
        default=None,
        description="How layers with split = neurons receive their inputs: the batches"
        " of all ranks at once, one rank's batch at a time, or an equal slice of every"
        " rank's batch at a time (Krizhevsky's schemes a, b and c). Default: in-turn.",
    )
    updates: DenseUpdates | None = Field(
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
        """Whether the rule selects blocks by index."""
        return self.blocks is not None or self.stage_blocks is not None
